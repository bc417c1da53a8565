"""How does a traced function come to run where a plan says?"""
