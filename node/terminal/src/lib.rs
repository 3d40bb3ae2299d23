//! Prints the results and failures of commands, for people and for programs.

pub mod answer;
pub mod table;

pub use answer::Answer;
pub use table::{Format, printable};
