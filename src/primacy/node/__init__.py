"""What every process and command needs of a node: its engine's adapter, its store and its files."""
