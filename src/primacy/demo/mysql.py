"""The demo's table and faults on MySQL. They use the same SQL as on MariaDB."""

from primacy.demo.mariadb import MariaDbDemo


class MySqlDemo(MariaDbDemo):
    """The `DemoDatabase` of MySQL, with servers small enough to share one machine."""

    settings = (
        "[mysql]\ninnodb_buffer_pool_mb = 32\n"
        'settings = { performance_schema = "OFF", innodb_redo_log_capacity = "16M" }'
    )

    def _client_host(self) -> str:
        """Allow any host, because MySQL sees the address of the router that a client used."""
        return "%"
