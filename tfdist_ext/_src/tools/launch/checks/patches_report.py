"""The part of `tfdist-ext doctor` that checks the installed TensorFlow and Keras against the patches."""

from __future__ import annotations

import contextlib
import importlib.metadata
import textwrap

from tfdist_ext._src.base import builds, errors, releases
from tfdist_ext._src.tools.launch.checks import installation

_WIDTH = 110


def lines() -> tuple[list[str], list[str]]:
    """Returns the table of patched functions, and a message for each patch that cannot be applied."""
    if problem := installation.import_problem():
        return [], [problem]
    return _compare_patches()


def _compare_patches() -> tuple[list[str], list[str]]:
    # TensorFlow takes seconds.
    try:
        from tfdist_ext._src.base.compat import c_api, patches, versions
    except (ImportError, AttributeError) as error:
        tested = " and ".join(map(releases.requirement, releases.TESTED))
        return [], [
            f"No strategy can be created: loading the patches failed with {error!r}. Install {tested}."
        ]

    table, problems = [], []
    for patch in patches.TABLE:
        table.append(
            f"{patch.path}" if patch.takes == patches.NO_FUNCTION else f"{patch.path}({patch.takes})"
        )
        table += textwrap.wrap(patch.because, _WIDTH, initial_indent="    ", subsequent_indent="    ")
        difference = patch.difference()
        if difference is not None:
            problems.append(
                f"`{patch.path}` {difference}, so its patch cannot be applied, and a feature that needs it raises "
                f"UnsupportedReleaseError. Install {versions.tested()}."
            )
    try:
        c_api.load()
    except errors.UnsupportedReleaseError as error:
        problems.append(str(error))
    return table, problems


def about_installation() -> tuple[list[str], list[str]]:
    """Returns the installed versions and their problems.

    The patches are checked only if the version or build of TensorFlow, or the version of Keras, is untested.
    """
    if builds.is_missing():
        return [], [builds.MISSING]
    found = builds.installed_builds()
    if problem := builds.problem_with(found):
        return [], [problem]
    versions = {"TensorFlow": next(iter(found.values()))} if found else {}
    with contextlib.suppress(importlib.metadata.PackageNotFoundError):
        versions["Keras"] = importlib.metadata.version("keras")
    facts = [f"Installed: {', '.join(f'{name} {version}' for name, version in versions.items())}."]
    problems = releases.problems(versions)
    if problem := installation.import_problem():
        problems.append(problem)
    elif problems or "tensorflow" not in found or len(versions) < len(releases.TESTED):
        problems += _compare_patches()[1]
    return facts if versions else [], problems
