"""A test target cannot import libraries that it does not declare, even if this project is installed."""

import importlib.util

import tfdist_ext

if __name__ == "__main__":
    names = ["_src.cluster", "_src.collectives", "cluster"]
    found = [name for name in names if importlib.util.find_spec(f"{tfdist_ext.__name__}.{name}")]
    assert found == ["_src.cluster"], found
