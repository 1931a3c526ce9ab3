//! Reads the input of an import: records in JSON, or the rows of a table.
//!
//! The reader holds one line or row in memory.

mod lines;
mod objects;
mod columns;
mod template;
mod cells;
mod quoting;
pub mod summary;
pub mod format;
mod header;
mod window;
mod table;
pub mod advice;
pub mod contents;
pub mod items;
