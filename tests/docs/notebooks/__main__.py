"""Regenerates the outputs of the notebooks. Run it on an idle machine, because they show times."""

import argparse

import nbformat

from tests.docs.notebooks import execution


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.docs.notebooks", description=__doc__)
    parser.add_argument("names", nargs="*", help=f"some of {', '.join(execution.NOTEBOOKS)}; all by default")
    names = parser.parse_args().names or list(execution.NOTEBOOKS)
    if unknown := set(names) - set(execution.NOTEBOOKS):
        parser.error(f"no such notebook: {', '.join(sorted(unknown))}")
    for name in names:
        path = execution.NOTEBOOKS[name]
        nbformat.write(execution.clean(execution.execute(execution.read(path))), path)
        print(f"Wrote {path.name}", flush=True)


if __name__ == "__main__":
    main()
