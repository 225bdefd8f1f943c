"""Which transactions count as complete in the output of `mariadb-binlog`."""

from primacy.engines.mariadb.binlog.parser import Scan

HEAD = """\
DELIMITER /*!*/;
# at 4
#261125 22:04:21 server id 3  end_log_pos 256 CRC32 0xd7 \tStart: binlog v 4, server v 10.11
BINLOG '
ZVsHaw+OlpgA
'/*!*/;
# at 256
#700101  0:00:00 server id 3  end_log_pos 0 CRC32 0x73 \tRotate to binlog.000001  pos: 4
# at 300
#261125 22:01:19 server id 3  end_log_pos 285 CRC32 0x83 \tGtid list [0-3-6]
"""
REST = """\
# at 708
#261125 22:04:18 server id 3  end_log_pos 34 CRC32 0x72 \tTable_map: `shop`.`t` mapped to number 18
# at 770
#261125 22:04:18 server id 3  end_log_pos 87 CRC32 0x0b \tWrite_rows: table id 18 flags: STMT_END_F

BINLOG '
YlsHaxOBw8kB
'/*!*/;
### INSERT INTO `shop`.`t`
### SET
###   @1=32985
# Number of rows: 1
# at 823
#261125 22:04:18 server id 3  end_log_pos 18 CRC32 0xd9 \tXid = 44689
COMMIT/*!*/;
"""
BEGINNING = """\
# at 391070
#261125 22:04:26 server id 3  end_log_pos 76 CRC32 0x52 \tGTID 0-3-8 trans
/*M!100001 SET @@session.gtid_seq_no=8*//*!*/;
START TRANSACTION
/*!*/;
"""
DDL = """\
# at 500
#261125 22:04:26 server id 3  end_log_pos 76 CRC32 0x52 \tGTID 0-3-9 ddl
/*M!100001 SET @@session.gtid_seq_no=9*//*!*/;
# at 540
#261125 22:04:26 server id 3  end_log_pos 99 CRC32 0x52 \tQuery\tthread_id=5\texec_time=0
CREATE TABLE t2 (id INT)
/*!*/;
"""
BACK = """\
# at 391200
#261125 22:04:26 server id 3  end_log_pos 76 CRC32 0x52 \tQuery\tthread_id=5\texec_time=0
ROLLBACK TO `s`
/*!*/;
"""
STOP = """\
# at 391112
#261125 22:04:26 server id 1  end_log_pos 35 CRC32 0x8a \tStop
DELIMITER ;
"""
END = """\
DELIMITER ;
# End of log file
ROLLBACK /* added by mysqlbinlog */;
/*!50530 SET @@SESSION.PSEUDO_SLAVE_MODE=0*/;
"""


def sequences(*parts: str) -> list[int]:
    scan = Scan()
    for line in "".join(parts).splitlines():
        scan.feed(line.encode())
    return [each.gtid.sequence for each in scan.changes]


def test_unfinished_last_transaction_is_ignored() -> None:
    """The ROLLBACK that the decoder appends is not in the log and does not end a transaction."""
    assert sequences(HEAD, REST, BEGINNING, STOP, HEAD, END) == []
    assert sequences(HEAD, BEGINNING, STOP, HEAD, REST, END) == [8]
    assert sequences(HEAD, REST, DDL, END) == [9]


def test_a_rollback_to_a_savepoint_ends_no_transaction() -> None:
    whole = HEAD + BEGINNING + BACK + REST + END
    assert sequences(whole) == [8]
    assert sequences(HEAD, BEGINNING, BACK, STOP, HEAD, END) == []


def test_text_inside_a_statement_does_not_end_the_transaction() -> None:
    for word in ("COMMITTEE", "COMMIT;", "COMMIT", "ROLLBACK plan"):
        insert = BACK.replace("ROLLBACK TO `s`", f"INSERT INTO t VALUES('notes\n{word}\n')")
        whole = HEAD + BEGINNING + insert + REST + END
        assert sequences(whole) == [8]
        assert sequences(HEAD, BEGINNING, insert, END) == []
