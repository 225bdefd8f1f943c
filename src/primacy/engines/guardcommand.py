"""Runs `guard/command.py`. Running processes start and recognise it by this name."""

import sys

from primacy.engines.guard.command import main

if __name__ == "__main__":
    main(sys.argv[1:])
