"""How do workers train variables that lie on parameter servers?

`engine/` says who moves, `program/` what is traced.
"""
