"""Makes files outside `docs` pages of the site. They are read in place, so their links also work on GitHub."""

import os
import pathlib
import re
from collections.abc import Iterable

from sphinx.application import Sphinx
from sphinx.project import Project

ROOT = pathlib.Path(__file__).resolve().parents[2]
PAGES = {
    "changelog": ROOT / "CHANGELOG.md",
    "contributing": ROOT / "CONTRIBUTING.md",
    **{f"notebooks/{path.stem}": path for path in ROOT.glob("notebooks/*.ipynb")},
    **{f"examples/{path.parent.name}/README": path for path in ROOT.glob("examples/*/README.md")},
}


class Repository(Project):
    """The documents in `docs`, and `PAGES`. A link to any other file becomes a download."""

    def discover(self, *patterns: Iterable[str]) -> set[str]:
        """See `Project`."""
        super().discover(*patterns)
        self.docnames.update(PAGES)
        return self.docnames

    def path2doc(self, filename: str | os.PathLike[str]) -> str | None:
        """See `Project`."""
        path = (self.srcdir / filename).resolve()
        if path.is_relative_to(self.srcdir):
            return super().path2doc(filename)
        return next((name for name, page in PAGES.items() if page == path), None)

    def doc2path(self, docname: str, absolute: bool) -> pathlib.Path:
        """See `Project`."""
        path = super().doc2path(docname, absolute)
        if docname not in PAGES:
            return path
        return type(path)(PAGES[docname] if absolute else os.path.relpath(PAGES[docname], self.srcdir))


def _replace_project(app: Sphinx) -> None:
    app.project = app.env.project = Repository(app.srcdir, app.config.source_suffix)


def _link_folders_to_readmes(app: Sphinx, docname: str, source: list[str]) -> None:
    folder = app.env.doc2path(docname).parent
    source[0] = re.sub(
        r"(?<=\]\()[\w./-]+(?=\))",
        lambda link: f"{link[0]}/README.md" if (folder / link[0] / "README.md").is_file() else link[0],
        source[0],
    )


def setup(app: Sphinx) -> dict[str, bool]:
    """Registers the extension."""
    app.connect("builder-inited", _replace_project)
    app.connect("source-read", _link_folders_to_readmes)
    return {"parallel_read_safe": True}
