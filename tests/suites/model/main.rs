//! Checks rules of the protocol in every state that a tiny cluster can reach, and that each planted
//! mistake is found: MS1 to MS8 in `marks`, GW1 in `forgetting`, and the rules DG in `delegations`.
//!
//! Messages and commits take any time. A commit conflicts if a key that it has read for conflict
//! was written since. Time is a step that can happen whenever the clocks allow it.

mod delegations;
mod forgetting;
mod marks;
mod search;

use search::check;

fn main() {
    let mut is_right = true;
    for mistake in marks::MISTAKES {
        let (units, servers) = (
            1 + usize::from(mistake.contains("unit")),
            1 + usize::from(mistake.contains("another term")),
        );
        is_right &= check(
            "marks",
            mistake,
            marks::Marks {
                mistake,
                units,
                servers,
                changes: 1,
            },
        );
    }
    for (units, servers, changes) in [(1, 1, 3), (2, 1, 2), (1, 2, 1)] {
        let name = format!("marks ({units} units, {servers} servers beside X, {changes} changes)");
        is_right &= check(
            &name,
            "",
            marks::Marks {
                mistake: "",
                units,
                servers,
                changes,
            },
        );
    }
    for mistake in forgetting::MISTAKES.into_iter().chain([""]) {
        is_right &= check("forgetting", mistake, forgetting::Forgetting(mistake));
    }
    is_right &= delegations::check_all();
    std::process::exit(i32::from(!is_right));
}
