"""Decides which statements of MariaDB and MySQL the router refuses. It knows no session.

The agents check and repair the result of every statement that replicas execute again, so few need a
refusal: those that would stop or block the replicas, those whose harm no check can see, and those
whose repair would certainly take a clone. A statement that may be one of them is a *hazard*.

`statements` splits a text, `search` finds its hazards, and `verdicts` asks the server whether they
are real. `xa` follows the tables of an XA transaction. Text is decoded as latin-1 throughout, which
keeps the client's bytes and their offsets.
"""
