"""The path of a gradient from the replicas to the optimizer: a route for each variable, and one update."""
