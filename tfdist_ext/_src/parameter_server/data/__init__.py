"""How do the workers of parameter servers read a pass over the data?"""
