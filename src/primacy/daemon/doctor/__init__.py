"""Has only the path of a program that release 0.8.0 starts."""
