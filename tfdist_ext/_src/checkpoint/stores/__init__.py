"""How do checkpoints lie in a store of objects, which knows no folders and renames nothing?"""
