"""Connections to a local MySQL cluster. They work as for MariaDB."""

from primacy.local.engines.mariadb import ALLOW_TRIGGERS, prepare, shell, url

__all__ = ["SETTINGS", "prepare", "shell", "url"]

SETTINGS = {
    "mysql": {
        "innodb_buffer_pool_mb": 32,
        "settings": {"innodb_redo_log_capacity": "16M", **ALLOW_TRIGGERS},
    }
}
