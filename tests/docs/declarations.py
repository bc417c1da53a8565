"""Reads the declaration of the public Python API: the autodoc directives of the pages in `docs/api`.

A name is public if a directive names it. A member of such a class is public if the directive's `:members:` lists it,
or if the `Attributes:` of the class's docstring do and `:exclude-members:` does not.
"""

import dataclasses
import inspect
import pathlib
import pkgutil
import re
from typing import Any

FOLDER = pathlib.Path(__file__).parents[2] / "docs/api"
PAGES = sorted(FOLDER.glob("*.md"))
_DIRECTIVE = re.compile(r"(?m)^\.\. auto(?:class|exception|function|data):: (\S+)\.(\w+)((?:\n +.+)*)")


def documented_attributes(cls: type) -> set[str]:
    """Returns the names in the `Attributes:` section of a class's own docstring."""
    section = inspect.cleandoc(cls.__doc__ or "").partition("Attributes:\n")[2].partition("\n\n")[0]
    return set(re.findall(r"(?m)^    (\w+):", section))


@dataclasses.dataclass(frozen=True)
class Declaration:
    """One public name.

    Attributes:
        module: The module from which users import it.
        name: Its name in that module.
        options: The text of the directive's options.
    """

    module: str
    name: str
    options: str

    @property
    def value(self) -> Any:
        """The class, function or constant."""
        return pkgutil.resolve_name(f"{self.module}:{self.name}")

    @property
    def members(self) -> set[str]:
        """The public methods, properties and attributes of a class."""
        attributes = documented_attributes(self.value) if inspect.isclass(self.value) else set()
        return self._option("members") | (attributes - self._option("exclude-members"))

    def _option(self, name: str) -> set[str]:
        return set(re.findall(r"\w+", self.options.partition(f" :{name}:")[2].partition(":")[0]))


def in_text(text: str) -> list[Declaration]:
    """Returns the declarations in a page or a part of it."""
    return [Declaration(*found) for found in _DIRECTIVE.findall(text)]


def read() -> list[Declaration]:
    """Returns the declarations of all pages."""
    return [declaration for page in PAGES for declaration in in_text(page.read_text())]
