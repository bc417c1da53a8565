"""What does a traced function consist of, as a planner sees it?"""
