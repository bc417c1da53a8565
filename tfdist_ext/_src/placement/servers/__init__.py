"""Which variable lies on which parameter server?"""
