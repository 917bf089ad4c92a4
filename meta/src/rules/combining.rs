//! Which policies of directories can lie inside of each other (protocol HI1).

use types::fileset::Policy;

/// What happens to an inner policy in an outer one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Combination {
    /// Both apply.
    Yes,
    /// It is refused.
    No,
    /// Both apply, but no third one of this kind can lie inside.
    OneLevel,
    /// The outer policy applies to the files of programs, and not to the objects of the bucket.
    OwnFiles,
    /// The outer policy ends there.
    Apart,
}

/// The entry of the table. The book has a copy, which a test generates.
pub fn of(outer: Policy, inner: Policy) -> Combination {
    use Combination::{Apart, No, OneLevel, OwnFiles, Yes};
    let row = match outer {
        Policy::Tree => [OneLevel, Yes, Yes, Yes, Yes, Yes],
        Policy::Quota => [Yes, Yes, Yes, OwnFiles, Yes, Yes],
        Policy::Cache => [No, Yes, Yes, No, No, No],
        Policy::DataSet => [No; 6],
        Policy::Upload => [Yes, Yes, No, No, No, Yes],
        Policy::History => [Yes, Yes, Apart, Apart, Yes, Yes],
    };
    row[inner as usize]
}

/// Whether `inner` cannot lie inside of `outer`.
pub fn refuses(outer: Policy, inner: Policy) -> bool {
    of(outer, inner) == Combination::No
}
