//! Text of errors for people.

/// Returns the text of an error with its causes.
pub(crate) fn describe(error: &dyn std::error::Error) -> String {
    let causes = std::iter::successors(error.source(), |cause| cause.source());
    causes.map(ToString::to_string).fold(error.to_string(), |text, cause| {
        // Many errors include the text of their cause.
        if text.contains(&cause) { text } else { format!("{text}: {cause}") }
    })
}
