INSERT INTO schema_versions VALUES (3);

-- Only a sink with `reader_key` or `persons` fills these columns.
ALTER TABLE transactions ADD COLUMN plaintext BYTEA;
ALTER TABLE transactions ADD COLUMN decryption TEXT;
ALTER TABLE transactions ADD COLUMN person BYTEA;
