-- Each file from this one on adds its number first, so that of two processes only one runs the file.
CREATE TABLE schema_versions (version BIGINT NOT NULL PRIMARY KEY);
INSERT INTO schema_versions VALUES (2);

CREATE INDEX evidence_view_height ON evidence ("view", height);
CREATE INDEX validators_active ON validators (active);
