//! The SQL archive behind the sink `postgres`.
//!
//! | module | purpose |
//! |---|---|
//! | `tables`, `migrations/` | the tables, their row types and their INSERT statements |
//! | `mapping`, `head` | pure logic: the rows of a height, and whether a height continues the archive |
//! | `database` | the connection and the transaction of one height |

pub(crate) mod database;
pub(crate) mod head;
pub(crate) mod mapping;
mod tables;
#[cfg(test)]
pub(crate) mod tests;
