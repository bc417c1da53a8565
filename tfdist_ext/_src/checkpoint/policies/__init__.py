"""When is a checkpoint saved, and which ones are kept?"""
