"""What the agent corrects and checks after MariaDB has crashed."""
