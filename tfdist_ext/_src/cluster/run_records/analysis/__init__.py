"""What do the records of a run say?"""
