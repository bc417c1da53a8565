"""What does a machine cost, and when does an operation start on it?"""
