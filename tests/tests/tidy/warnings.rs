//! Each reason that a node logs for not working is a finding too.

use std::collections::BTreeSet;

use macula_tests::sources::{none, sources, top};

#[test]
fn logged_warnings_have_a_finding_or_a_reason_for_none() {
    let read = |path: &str| std::fs::read_to_string(top().join(path)).unwrap();
    let (list, manual) = (read("tests/warnings.txt"), read("docs/health.md"));
    for kind in list.split('`').skip(1).step_by(2) {
        assert!(manual.contains(&format!("| `{kind}` |")), "{kind} is no finding");
    }
    let listed: BTreeSet<_> =
        list.lines().filter(|line| line.starts_with("macula-")).map(str::to_owned).collect();
    let product =
        sources().into_iter().filter(|it| it.path.starts_with("macula-") && !it.is_test());
    let found = product.filter_map(|source| {
        let logs = |line: &str| line.contains("warn!(") || line.contains("::error!(");
        let count = source.code().filter(|(_, line)| logs(line)).count();
        (count > 0).then(|| format!("{} {count}", source.path))
    });
    let found: BTreeSet<_> = found.collect();
    let missing = found.difference(&listed).map(|line| format!("tests/warnings.txt lacks: {line}"));
    let stale = listed
        .difference(&found)
        .map(|line| format!("tests/warnings.txt has an outdated line: {line}"));
    none(&missing.chain(stale).collect::<Vec<_>>());
}
