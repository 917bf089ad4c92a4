//! Gives libraries the same features in the quick tests as in all other builds.
//!
//! Cargo chooses the features of a library by the packages that a command selects, and compiles it
//! again if they change. The quick tests exclude some packages. This one has their dependencies and
//! no tests, so Cargo counts these dependencies and does not compile them.
