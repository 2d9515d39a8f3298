//! Names of the procedures that a node calls, each validated and allocated once.

use std::collections::BTreeMap;
use std::sync::Arc;

use macula_core::topic::{InvalidTopic, Topic};
use parking_lot::RwLock;

use crate::remote::{as_procedure, procedure};

/// Maximum number of remembered names. A further one empties the table, and the names in use come back.
const NAMES_MAX: usize = 4_096;

/// Valid name of a procedure.
#[derive(derive_more::Debug, Clone)]
#[debug("{:?}", as_procedure(served).unwrap_or_default())]
pub(super) struct ProcedureName {
    /// Name under which the procedure is served.
    pub(super) served: Arc<str>,
}

/// Names that were called lately, by their text.
#[derive(Default)]
pub(super) struct ProcedureNames(RwLock<BTreeMap<Box<str>, ProcedureName>>);

impl ProcedureNames {
    /// Returns the name with this text.
    pub(super) fn get(&self, text: &str) -> Result<ProcedureName, InvalidTopic> {
        if let Some(known) = self.0.read().get(text) {
            return Ok(known.clone());
        }

        let name = ProcedureName { served: procedure(&Topic::new(text)?) };
        let mut names = self.0.write();
        if names.len() >= NAMES_MAX {
            names.clear();
        }
        names.insert(text.into(), name.clone());
        Ok(name)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::{NAMES_MAX, ProcedureNames};

    #[test]
    fn valid_names_are_remembered_up_to_the_limit() {
        let names = ProcedureNames::default();
        let first = names.get("math.add").unwrap();
        assert!(Arc::ptr_eq(&first.served, &names.get("math.add").unwrap().served));
        names.get("math.*").unwrap_err();
        assert_eq!(names.0.read().len(), 1);

        for number in 0..NAMES_MAX {
            names.get(&number.to_string()).unwrap();
        }
        assert!(names.0.read().len() <= NAMES_MAX);
    }
}
