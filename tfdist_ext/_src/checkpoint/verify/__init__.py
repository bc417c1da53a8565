"""Does a run that is killed and resumed end as the one that was not?"""
