"""How do the values of variables get out of devices and servers, and back?"""
