//! Bugs that tests plant in elections, to show that the harness finds them.

/// Bug that tests inject and have to find.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ElectionDefect {
    /// The deadline of a leadership counts from the response to a keep-alive, not from the request.
    CountsFromResponse,
}
