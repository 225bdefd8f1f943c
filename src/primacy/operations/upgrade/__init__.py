"""`primacy upgrade`: its checks, its jobs, and the orders that the agents carry out for them."""
