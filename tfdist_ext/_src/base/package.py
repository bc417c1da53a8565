"""The version and the location of this package."""

import os

# Not from the installed metadata, which an editable installation does not refresh. setup.py reads this line.
VERSION = "0.6.0"
# The prefix of the paths of all files of the package.
ROOT = os.path.dirname(os.path.dirname(os.path.dirname(__file__))) + os.sep
