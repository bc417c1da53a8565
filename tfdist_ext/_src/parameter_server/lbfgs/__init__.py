"""How is a model trained on all of its data at once, when no task holds all of its variables?

Sandblaster L-BFGS (Dean et al., "Large Scale Distributed Deep Networks", 2012, section 4.2): `line_search.py` and
`curvature.py` decide and see numbers only, `vectors.py` has the parameter servers do what is done to vectors, and
`whole_gradient.py` has the workers compute the gradient.
"""
