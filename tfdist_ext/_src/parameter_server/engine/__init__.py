"""Who moves training forward, and what if a worker or a server does not answer?"""
