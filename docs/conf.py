"""Settings of Sphinx: `sphinx-build -W docs build/docs`."""

import pathlib
import re
import sys
from typing import Any

from sphinx.application import Sphinx

sys.path[:0] = [str(pathlib.Path(__file__).parents[1]), str(pathlib.Path(__file__).parent / "_ext")]

import tfdist_ext  # noqa: E402

project = "tfdist_ext"
author = copyright = "the founders of tfdist_ext"
version = release = tfdist_ext.__version__
extensions = [
    "myst_nb",
    "repository_pages",
    "sphinx.ext.autodoc",
    "sphinx.ext.napoleon",
    "sphinx.ext.viewcode",
    "sphinx_copybutton",
]
myst_heading_anchors = 3
# Only dashes: docstrings quote strings outside code spans.
smartquotes_action = "D"
nb_execution_mode = "off"
nb_merge_streams = True
# The default has no tables.
nb_render_markdown_format = "myst"

html_theme = "furo"
html_title = f"{project} {release}"
html_static_path = ["_static"]
html_css_files = ["custom.css"]
# The source of a notebook's page then downloads as a notebook.
html_sourcelink_suffix = ""
# Many sites create their anchors with JavaScript.
linkcheck_anchors = False

# There is no default for `members`: the pages in `api` list each public name and member, which declares it.
autodoc_default_options = {"undoc-members": True, "show-inheritance": True}
autodoc_member_order = "bysource"
autodoc_preserve_defaults = True
maximum_signature_line_length = 90
python_use_unqualified_type_names = True
toc_object_entries_show_parents = "hide"
napoleon_attr_annotations = False
napoleon_custom_sections = [("Call arguments", "params_style")]
default_role = "code"

# The tensor-parallel layers take the names of Keras' layers, for which autodoc would show "alias of" and no docstring.
for _name in tfdist_ext.layers.__all__:
    getattr(tfdist_ext.layers, _name).__name__ = _name


def _drop_excluded_attributes(
    app: Sphinx, what: str, name: str, value: Any, options: Any, lines: list[str]
) -> None:
    """Applies `:exclude-members:` to the `Attributes:` section of a class's docstring."""
    for member in (options.exclude_members or ()) if what == "class" else ():
        lines[:] = re.sub(rf"(?m)^    {member}:.*\n(?: {{8}}.*\n)*", "", "\n".join(lines)).split("\n")


def _skip_private_bases(app: Sphinx, name: str, value: type, options: Any, bases: list[type]) -> None:
    """Replaces each private base class with its nearest public ancestor."""
    for index, base in enumerate(bases):
        if base.__name__.startswith("_"):
            bases[index] = next(one for one in base.__mro__ if not one.__name__.startswith("_"))


def _link_names_to_entries(app: Sphinx, docname: str, source: list[str]) -> None:
    """Points the tables of names at the entries below them. For readers on GitHub, they link to the source."""
    if docname.startswith("api/"):
        link = r"\[`([\w.]+)`\]\(\.\./\.\./tfdist_ext/[\w/]+\.py\)"
        source[0] = re.sub(link, r"{py:obj}`\1 <tfdist_ext.\1>`", source[0])


def _highlight_cells_as_ipython(app: Sphinx, docname: str, source: list[str]) -> None:
    """Selects a lexer that knows `!` and `%`, which the metadata of the notebooks do not name."""
    if docname.startswith("notebooks/"):
        source[0] = source[0].replace('"language_info": {', '"language_info": {"pygments_lexer": "ipython3",')


def setup(app: Sphinx) -> None:
    """Registers the filters."""
    # Before Napoleon, whose priority is 500, converts the section.
    app.connect("autodoc-process-docstring", _drop_excluded_attributes, priority=400)
    app.connect("autodoc-process-bases", _skip_private_bases)
    app.connect("source-read", _link_names_to_entries)
    app.connect("source-read", _highlight_cells_as_ipython)
