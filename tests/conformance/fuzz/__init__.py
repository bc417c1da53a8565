"""Does a program that nobody wrote train distributed as on one device? See `__main__.py`."""
