"""Settings of Sphinx: `sphinx-build -W docs build/docs`."""

import pathlib
import re
import sys

sys.path.insert(0, str(pathlib.Path(__file__).parents[1]))

import tfdist_ext  # noqa: E402

project = "tfdist_ext"
author = copyright = "the founders of tfdist_ext"
version = release = tfdist_ext.__version__
extensions = ["myst_parser", "sphinx.ext.autodoc", "sphinx.ext.napoleon"]
source_suffix = {".md": "markdown"}
html_theme = "alabaster"
html_theme_options = {
    "description": "tf.distribute for Keras 3",
    "page_width": "min(1280px, 96vw)",
    "body_max_width": "none",
    "sidebar_width": "270px",
    "font_family": "system-ui, sans-serif",
    "font_size": "15px",
}
html_static_path = ["_static"]
myst_heading_anchors = 3
# There is no default for `members`: the pages in `api` list each public name and member, which declares it.
autodoc_default_options = {"undoc-members": True, "show-inheritance": True}
autodoc_member_order = "bysource"
autodoc_typehints = "none"
default_role = "code"

# The tensor-parallel layers take the names of Keras' layers, for which autodoc would show "alias of" and no docstring.
for _name in tfdist_ext.layers.__all__:
    getattr(tfdist_ext.layers, _name).__name__ = _name


def _drop_excluded_attributes(app, what, name, value, options, lines: list[str]) -> None:
    """Applies `:exclude-members:` to the `Attributes:` section of a class's docstring."""
    for member in (options.exclude_members or ()) if what == "class" else ():
        lines[:] = re.sub(rf"(?m)^    {member}:.*\n(?: {{8}}.*\n)*", "", "\n".join(lines)).split("\n")


def setup(app) -> None:
    """Registers the filter before Napoleon, whose priority is 500, converts the section."""
    app.connect("autodoc-process-docstring", _drop_excluded_attributes, priority=400)
