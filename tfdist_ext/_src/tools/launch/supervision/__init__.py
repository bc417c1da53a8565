"""Who starts the tasks of a job, hears of their ends, and starts them again?"""
