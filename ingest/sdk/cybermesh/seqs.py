"""The file of a producer: its sequence numbers, and the bundles that the broker has not acknowledged yet.

A number that has left the process must never be reused. The numbers of a bundle are therefore synced to disk before the
bundle is sent, in one transaction with the bundle. After a crash the producer sends the same bundle again, so the
stream has no hole.
"""

import sqlite3
from contextlib import suppress
from pathlib import Path

TABLES = """
PRAGMA journal_mode = WAL;
PRAGMA synchronous = FULL;
CREATE TABLE IF NOT EXISTS spent (kid BLOB, stream INTEGER, seq INTEGER, PRIMARY KEY (kid, stream));
CREATE TABLE IF NOT EXISTS unsent (id INTEGER PRIMARY KEY AUTOINCREMENT, kid BLOB, topic TEXT, stream INTEGER, bundle BLOB);
CREATE TABLE IF NOT EXISTS cursors (kid BLOB, topic TEXT, stream INTEGER, cursor INTEGER, PRIMARY KEY (kid, topic, stream));
"""


class Seqs:
    """A file that any number of producers may share. Each producer needs its own `Seqs` object.

    The changes inside `with seqs.file:` are synced together at the end of that block, or not at all.
    """

    def __init__(self, path: str):
        # The file holds events, so only its owner may read it. The producer's lock guards the connection.
        with suppress(FileExistsError):
            Path(path).touch(0o600, exist_ok=False)
        self.file = sqlite3.connect(path, isolation_level="IMMEDIATE", check_same_thread=False)
        self.file.executescript(TABLES)

    def has(self, kid: bytes, stream: int) -> bool:
        """Returns whether the file knows a stream."""
        return bool(
            self.file.execute("SELECT 1 FROM spent WHERE kid = ? AND stream = ?", (kid, stream)).fetchall()
        )

    def begin(self, kid: bytes, stream: int, above: int) -> None:
        """Adds a stream whose numbers up to `above` are already used."""
        with self.file:
            self.file.execute("INSERT OR IGNORE INTO spent VALUES (?, ?, ?)", (kid, stream, above))

    def spend(self, kid: bytes, stream: int, count: int) -> int:
        """Consumes a stream's next numbers, and returns the first."""
        spend = "UPDATE spent SET seq = seq + ? WHERE kid = ? AND stream = ? RETURNING seq"
        [(last,)] = self.file.execute(spend, (count, kid, stream)).fetchall()
        return last - count + 1

    def keep(self, kid: bytes, topic: str, stream: int, bundle: bytes) -> tuple[int, int, bytes]:
        """Stores a bundle until `forget`, and returns it like `unsent`."""
        row = self.file.execute("INSERT INTO unsent VALUES (NULL, ?, ?, ?, ?)", (kid, topic, stream, bundle))
        return row.lastrowid, stream, bundle

    def unsent(self, kid: bytes, topic: str) -> list[tuple[int, int, bytes]]:
        """Returns the row id, the stream and the bytes of each stored bundle, oldest first."""
        select = "SELECT id, stream, bundle FROM unsent WHERE kid = ? AND topic = ? ORDER BY id"
        return self.file.execute(select, (kid, topic)).fetchall()

    def forget(self, row_id: int) -> None:
        """Deletes a bundle that the broker has acknowledged."""
        self.file.execute("DELETE FROM unsent WHERE id = ?", (row_id,))

    def cursor(self, kid: bytes, topic: str, stream: int) -> int:
        """Returns the stored position in the producer's input, or 0."""
        rows = self.file.execute(
            "SELECT cursor FROM cursors WHERE kid = ? AND topic = ? AND stream = ?", (kid, topic, stream)
        ).fetchall()
        return rows[0][0] if rows else 0

    def set_cursor(self, kid: bytes, topic: str, stream: int, cursor: int) -> None:
        """Stores the position in the producer's input."""
        self.file.execute("INSERT OR REPLACE INTO cursors VALUES (?, ?, ?, ?)", (kid, topic, stream, cursor))
