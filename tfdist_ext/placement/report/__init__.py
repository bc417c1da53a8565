"""What runs where, what crosses, and what may be tried?"""

from tfdist_ext import deprecated

deprecated.add_module_aliases(__name__)
