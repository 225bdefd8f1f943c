"""The commands of the `primacy` program. Each module is imported only when it is used."""
