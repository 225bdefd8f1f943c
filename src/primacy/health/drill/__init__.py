"""`primacy drill`: a deliberate failover with measured outage and loss."""
