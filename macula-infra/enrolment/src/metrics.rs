//! Metrics of enrolment and renewal.

macula_core::metrics! {
    /// Requests that this issuer has answered, by request and result.
    pub(crate) Counter REQUESTS = "macula_enrolment_requests_total";
    /// Attempts of this node to renew its certificate, by result.
    pub(crate) Counter RENEWALS = "macula_enrolment_renewals_total";
}

/// Returns the label of a result: `ok`, or the code of the error.
pub(crate) fn result_label<T>(result: &Result<T, crate::Error>) -> String {
    result.as_ref().map_or_else(|error| error.code().to_string(), |_| "ok".to_owned())
}
