"""Single-decree Paxos (`synod`) and the Multi-Paxos replicated log built on it (`node`)."""
