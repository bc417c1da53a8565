"""Finds broken links without a network: in a built site, and in text that names pages of `docs`."""

import functools
import html
import re
import urllib.parse

import markdown_it
from mdit_py_plugins.anchors import anchors_plugin

from tests.docs.pages import ROOT

# Sphinx quotes all attributes. An HTML parser would take longer than this for the highlighted source code.
_LINK = re.compile(r'<(\w+)\s(?:[^<>]*?\s)?(?:href|src)="([^"]*)"')


def _ids(text):
    return set(re.findall(r'\sid="([^"]+)"', text))


def broken_in_site(site):
    """Returns (page, URL) for each missing file or anchor, and for everything that a page loads from another host."""
    pages = {path: path.read_text() for path in site.rglob("*.html")}
    anchors = {path: _ids(text) for path, text in pages.items()}

    @functools.cache
    def resolves(folder, path, anchor):
        target = (folder / urllib.parse.unquote(path)).resolve()
        has_anchor = not anchor or urllib.parse.unquote(anchor) in anchors.get(target, ())
        return target.is_relative_to(site) and target.is_file() and has_anchor

    def is_valid(page, tag, link):
        url = urllib.parse.urlsplit(html.unescape(link))
        if url.scheme or url.netloc:
            return tag == "a" or url.scheme == "data"
        return resolves(page.parent, url.path or page.name, url.fragment)

    return {
        (str(page.relative_to(site)), link)
        for page, text in pages.items()
        for tag, link in _LINK.findall(text)
        if not is_valid(page, tag, link)
    }


def mentions(text):
    """Returns each `docs/page.md` and `docs/page.md#anchor` in a text."""
    return set(re.findall(r"\bdocs/[\w/-]+\.md(?:#[\w-]+)?", text))


def exists(mention):
    """Returns whether the page exists, with a heading that has this anchor on GitHub."""
    name, _, anchor = mention.partition("#")
    page, markdown = ROOT / name, markdown_it.MarkdownIt().use(anchors_plugin, max_level=6)
    return page.is_file() and (not anchor or anchor in _ids(markdown.render(page.read_text())))
