"""Makes `python -m primacy` equivalent to the `primacy` program."""

from primacy.cli.main import main

if __name__ == "__main__":
    main()
