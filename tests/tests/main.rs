//! The tests of the whole system: rules for the sources, real clusters under load and with
//! failures, and invalid input.

mod bad_input;
mod e2e;
mod tidy;
