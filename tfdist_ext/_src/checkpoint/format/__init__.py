"""What lies on the disk, and when is it whole?"""
