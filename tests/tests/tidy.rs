//! Rules for the sources and documents that a program can check.

mod dependencies;
mod documents;
mod files;
mod language;
mod metrics;
mod modules;
mod names;
mod schedule;
mod sources;
