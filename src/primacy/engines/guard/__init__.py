"""The guards, which enforce a deadline on a database server or a command from outside.

A guard starts with `python -S` and must stay small, so this module imports nothing.
"""
