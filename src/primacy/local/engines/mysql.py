"""Connections to a local MySQL cluster. They work as for MariaDB."""

from primacy.local.engines.mariadb import ALLOW_TRIGGERS, prepare, url

__all__ = ["SETTINGS", "prepare", "url"]

SETTINGS = {
    "mysql": {
        "innodb_buffer_pool_mb": 32,
        "settings": {
            "innodb_redo_log_capacity": "16M",
            "automatic_sp_privileges": 0,  # So that guarding a routine on a shard keeps its grants.
            **ALLOW_TRIGGERS,
        },
    }
}
