"""`python -m tfdist_ext` is the command `tfdist-ext`."""

import sys

from tfdist_ext._src.tools.launch.commands.command import main

if __name__ == "__main__":
    sys.exit(main())
