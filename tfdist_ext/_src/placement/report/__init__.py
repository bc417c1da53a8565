"""What runs where, what crosses, and what may be tried?"""
