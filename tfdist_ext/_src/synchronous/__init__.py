"""How do replicas compute one step together, and apply it everywhere?"""
