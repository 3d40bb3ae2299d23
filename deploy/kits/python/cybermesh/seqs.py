"""Durable sequence numbers for producers.

A signed number must never be reused, even if its event failed to send or its transaction was aborted. Each number is
therefore synced to disk before signing, and a crash leaves at worst a hole.
"""

import sqlite3


class Seqs:
    """A file that any number of producers may share."""

    def __init__(self, path: str):
        self.file = sqlite3.connect(path, isolation_level=None)
        self.file.execute("PRAGMA journal_mode = WAL")
        self.file.execute("PRAGMA synchronous = FULL")
        self.file.execute(
            "CREATE TABLE IF NOT EXISTS spent (kid BLOB, stream INTEGER, seq INTEGER, PRIMARY KEY (kid, stream))"
        )

    def next(self, kid: bytes, stream: int) -> int | None:
        """Consumes and returns a stream's next number. The function returns None for an unknown stream."""
        spend = "UPDATE spent SET seq = seq + 1 WHERE kid = ? AND stream = ? RETURNING seq"
        rows = self.file.execute(spend, (kid, stream)).fetchall()
        return rows[0][0] if rows else None

    def begin(self, kid: bytes, stream: int, above: int) -> None:
        """Adds a stream whose numbers up to `above` are already used."""
        self.file.execute("INSERT OR IGNORE INTO spent VALUES (?, ?, ?)", (kid, stream, above))
