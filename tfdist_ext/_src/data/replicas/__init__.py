"""Which rows does each replica of a synchronous strategy get?"""
