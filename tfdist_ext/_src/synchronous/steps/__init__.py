"""How does a replica take one step, and how do all of them become one?"""
