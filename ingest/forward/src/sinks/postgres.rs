//! Archives blocks, items, evidence, rules, scores and validators in PostgreSQL.
//!
//! Each height is one SERIALIZABLE transaction, and the highest row of `blocks` is the position. A crash therefore
//! leaves only whole heights, and of two processes only one stores a height. The sink reads the heights of a batch and
//! ignores its records.

use std::time::Duration;

use cybermesh_client::{ProvenHeight, RowSource};
use cybermesh_proto::consensus::Decision;
use cybermesh_service::credentials::Access;
use tokio_postgres::Config;
use tokio_postgres::config::SslMode;

use crate::archive::database::Database;
use crate::archive::head::Head;
use crate::archive::mapping::{height_rows, snapshot_row, state_row, validator_rows};
use crate::archive::row_reader::{RowPlan, RowReader};
use crate::sink::{Batch, Position, Record, Sink, SinkError};

/// The longest wait for a TCP connection, unless the URL has `connect_timeout`.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The silence after which keepalives begin. The driver's two hours outlast the memory of most firewalls.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(30);

/// The sink `postgres`. Its heights must come from a source with items.
pub struct PostgresSink<R> {
    config: Config,
    access: Access,
    reader: RowReader<R>,
    database: Option<Database>,
}

impl<R: RowSource> PostgresSink<R> {
    /// Validates the URL without connecting.
    pub fn new(url: &str, access: Access, rows: R) -> Result<Self, String> {
        Ok(Self { config: parse(url, &access)?, access, reader: RowReader::new(rows), database: None })
    }

    /// Takes the connection out of the sink, so that a failed or cancelled call closes it.
    async fn connection(&mut self) -> Result<Database, SinkError> {
        if let Some(database) = self.database.take() {
            return Ok(database);
        }
        let access = self.access.clone();
        let encrypts = self.config.get_ssl_mode() == SslMode::Require;
        let secrets = tokio::task::spawn_blocking(move || {
            let tls = if encrypts { Some(access.tls()?) } else { None };
            Ok::<_, String>((access.password()?, tls))
        });
        let secrets = secrets.await.map_err(|error| SinkError::Unavailable(error.to_string()))?;
        let (password, tls) = secrets.map_err(SinkError::Unavailable)?;
        let mut config = self.config.clone();
        if let Some(password) = password {
            config.password(password);
        }
        Database::open(&config, tls).await
    }

    async fn archive(&mut self, database: &mut Database, batch: Batch<'_>) -> Result<(), SinkError> {
        let mut head = database.head().await?;
        head.check_position(batch.after)?;
        let decisions: Vec<Decision> = batch.heights.iter().map(|proven| proven.decision.clone()).collect();
        for (index, proven) in batch.heights.iter().enumerate() {
            head.check_next(proven)?;
            if let Some(changes) = proven.contents.as_ref().and_then(|contents| contents.changes.clone()) {
                self.reader.supply(proven.decision.height, changes);
            }
            let plan = self.reader.plan(&decisions[index..], head.has_rows_before(&proven.decision)).await?;
            let mut has_rows = plan != RowPlan::Skip;
            let flush = index + 1 == decisions.len();
            if !self.write(database, &head, proven, plan, flush).await? {
                has_rows = false;
                self.write(database, &head, proven, RowPlan::Skip, flush).await?;
            }
            head = Head::after(&proven.decision, has_rows);
        }
        Ok(())
    }

    /// Commits one height. Returns false and stores nothing if the nodes prune the state during a full load.
    async fn write(
        &mut self,
        database: &mut Database,
        head: &Head,
        proven: &ProvenHeight,
        plan: RowPlan,
        flush: bool,
    ) -> Result<bool, SinkError> {
        let decision = &proven.decision;
        let Some(contents) = &proven.contents else {
            return Err(SinkError::Unavailable(format!(
                "height {} arrived without its items",
                decision.height
            )));
        };
        let rows = height_rows(proven, contents);
        let snapshot = snapshot_row(decision, plan != RowPlan::Skip);
        let (changes, load) = match plan {
            RowPlan::Changes(changes) => (changes, None),
            RowPlan::Load(page) => (Vec::new(), Some(page)),
            RowPlan::Skip => (Vec::new(), None),
        };
        let changes: Vec<_> =
            changes.into_iter().filter_map(|change| state_row(decision, change.key, change.value)).collect();

        let mut writer = database.begin(flush).await?;
        writer.insert_height(head.position, &rows, &snapshot, &changes).await?;
        if !head.has_validators_of(decision) {
            writer.set_validators(&rows.block, &validator_rows(decision, &contents.validators)).await?;
        }
        if let Some(mut page) = load {
            loop {
                let loaded: Vec<_> = page
                    .rows
                    .into_iter()
                    .filter_map(|(key, value)| state_row(decision, key, Some(value)))
                    .collect();
                writer.insert(&loaded).await?;
                let Some(cursor) = page.next else { break };
                let Some(next) = self.reader.page(decision, Some(cursor)).await? else { return Ok(false) };
                page = next;
            }
            writer.reduce_load(&rows.block).await?;
        }
        writer.commit().await?;
        Ok(true)
    }
}

impl<R: RowSource> Sink for PostgresSink<R> {
    async fn position(&mut self) -> Result<Option<Position>, SinkError> {
        let mut database = self.connection().await?;
        let head = database.head().await?;
        self.database = Some(database);
        Ok(head.position)
    }

    async fn deliver(&mut self, batch: Batch<'_>) -> Result<(), SinkError> {
        if batch.heights.is_empty() {
            return Ok(());
        }
        let mut database = self.connection().await?;
        let result = self.archive(&mut database, batch).await;
        if matches!(result, Ok(()) | Err(SinkError::Moved)) {
            self.database = Some(database);
        }
        result
    }

    async fn probe(&mut self, _records: &[Record]) -> Result<(), SinkError> {
        Err(SinkError::Unavailable("the archive takes only whole heights".to_owned()))
    }
}

/// Parses the URL. No error quotes it, because it may contain a password.
fn parse(url: &str, access: &Access) -> Result<Config, String> {
    // The driver knows only `require`, which verifies the certificate and the host name here.
    let parsed = url.replace("sslmode=verify-full", "sslmode=require").parse::<Config>();
    let Some(mut config) = parsed.ok().filter(|config| !config.get_hosts().is_empty()) else {
        return Err(
            "`postgres` is invalid; write postgresql://USER@HOST:PORT/DATABASE[?sslmode=require]".to_owned()
        );
    };
    if access.ca.is_some() || access.certificate.is_some() {
        if config.get_ssl_mode() == SslMode::Disable {
            return Err("`ca` and `certificate` need TLS; remove sslmode=disable from `postgres`".to_owned());
        }
        config.ssl_mode(SslMode::Require);
    }
    if config.get_connect_timeout().is_none() {
        config.connect_timeout(CONNECT_TIMEOUT);
    }
    if config.get_application_name().is_none() {
        config.application_name("cybermesh-forward");
    }
    let idle = config.get_keepalives_idle().min(KEEPALIVE_IDLE);
    config.keepalives_idle(idle);
    Ok(config)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ca_or_url_requires_tls() {
        let mode = |url: &str, access: &Access| parse(url, access).map(|config| config.get_ssl_mode());
        let with_ca = Access { ca: Some("ca.pem".into()), ..Access::default() };
        assert_eq!(mode("postgresql://u@db/a", &with_ca), Ok(SslMode::Require));
        assert_eq!(mode("postgresql://u@db/a?sslmode=verify-full", &Access::default()), Ok(SslMode::Require));
        assert!(mode("postgresql://u@db/a?sslmode=disable", &with_ca).is_err());
    }

    #[test]
    fn invalid_url_is_refused_without_its_password() {
        for url in ["postgresql://u:secret@db:port/a", "postgresql://u@db/a?secret=1", "postgresql:///secret"]
        {
            assert!(!parse(url, &Access::default()).unwrap_err().contains("secret"), "{url}");
        }
    }
}
