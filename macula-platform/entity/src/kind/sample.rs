//! Sample of the stored states of a kind, by which a starting host finds out whether its program can decode them.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::{Duration, Instant};

use super::KindRuntime;
use crate::address::EntityAddress;
use crate::error::EntityStoreError;
use crate::limits::ID_LEN_MAX;
use crate::rows;
use crate::rows::record::EntityRecord;
use crate::store::EntityStore;
use crate::store::scan::RowScan;

/// Maximum number of reads for a sample. Each byte of a prefix that all ids share costs one read without rows.
const READS_MAX: usize = ID_LEN_MAX + 64;

/// Maximum number of those reads that return rows. The store limits the bytes of each.
const PAGES_MAX: usize = 8;

/// Maximum number of rows in each read.
const READ_ROWS_MAX: usize = 16;

/// Time after which a sample that has failed is taken again.
const REPEAT_DELAY: Duration = Duration::from_secs(5);

/// Number of damaged records and of states that are set aside, beyond which the version of the program is the likely cause.
const DAMAGED_MAX: usize = 8;

/// Beginning of the keys that the decoder refuses for all programs. Earlier releases have stored them for any user.
const RESERVED_KEY: &[u8] = b"$serde_json::private";

#[derive(Debug, Clone)]
pub(crate) struct StateSample {
    taken: Instant,
    states: usize,
    percent_max: usize,
    pub(crate) undecodable: usize,
    first_error: Option<String>,
    /// Errors of the rows that say nothing about this version of the program, and so are not counted.
    pub(crate) damaged: Vec<String>,
}

impl StateSample {
    /// Reads some states of a kind, and decodes them.
    pub(crate) async fn take(
        now: Instant,
        store: &dyn EntityStore,
        kind: &str,
        hosted: &KindRuntime,
        percent_max: usize,
    ) -> Result<Self, EntityStoreError> {
        let mut sample = Self {
            taken: now,
            states: 0,
            percent_max,
            undecodable: 0,
            first_error: None,
            damaged: Vec::new(),
        };

        let prefix = rows::states(kind);
        let mut ranges = vec![(prefix.clone(), rows::end_of(&prefix))];
        let mut pages = 0;
        for _ in 0..READS_MAX {
            if pages == PAGES_MAX {
                break;
            }
            let Some((from, to)) = ranges.pop() else { break };

            let scan = RowScan::between(store, from, to.clone()).page_rows(READ_ROWS_MAX);
            let page = scan.available().first_page().await?;
            for (key, value) in &page.rows {
                if let Some(Ok(address)) =
                    key.strip_prefix(&prefix).map(|id| EntityAddress::new(kind, id))
                {
                    sample.add(&address, value, hosted);
                }
            }
            pages += usize::from(!page.rows.is_empty());

            // The ids that have least in common with the last one come next, so that no tenant or period fills the sample.
            if page.has_more
                && let Some((last, _)) = page.rows.last()
            {
                let splits = (prefix.len()..last.len()).rev().filter_map(|len| last.get(..len));
                let mut from = rows::after(last);
                for split in splits.map(rows::end_of).take_while(|split| *split <= to) {
                    ranges.push((from, split.clone()));
                    from = split;
                }
            }
        }
        Ok(sample)
    }

    fn add(&mut self, address: &EntityAddress, row: &[u8], hosted: &KindRuntime) {
        let admitted = EntityRecord::decode(address, Some(row)).and_then(|record| {
            hosted.admit_state(address, record.state.as_ref())?;
            Ok(record.state)
        });
        let state = match admitted {
            Ok(Some(state)) => state,
            Ok(None) => return,
            Err(error) if self.damaged.len() < DAMAGED_MAX => {
                return self.damaged.push(error.to_string());
            }
            Err(error) => return self.count(Some(error.to_string())),
        };

        let check = AssertUnwindSafe(|| hosted.behavior.check_state(address, state.clone()));
        let has_reserved_key =
            || state.windows(RESERVED_KEY.len()).any(|window| window == RESERVED_KEY);
        match catch_unwind(check) {
            Ok(Ok(())) => self.count(None),
            Ok(Err(error)) if has_reserved_key() => self.damaged.push(error.to_string()),
            Ok(Err(error)) => self.count(Some(error.to_string())),
            Err(_) => self.count(Some(format!("the decoding of {address} has panicked"))),
        }
    }

    fn count(&mut self, error: Option<String>) {
        self.states += 1;
        self.undecodable += usize::from(error.is_some());
        self.first_error = self.first_error.take().or(error);
    }

    /// Returns true if too many states cannot be decoded. A single state may be damaged, or be the work
    /// of the version that is being rolled back.
    pub(crate) const fn has_failed(&self) -> bool {
        self.undecodable > 1 && self.undecodable * 100 > self.states * self.percent_max
    }

    /// Returns false if the sample has to be taken again, because the states may have been repaired.
    pub(crate) fn is_current(&self, now: Instant) -> bool {
        !self.has_failed() || now < self.taken + REPEAT_DELAY
    }

    /// Returns the result without ids and contents, so that all members may read it.
    pub(crate) fn summary(&self, kind: &str) -> String {
        let Self { states, undecodable, .. } = self;
        format!("the program cannot decode {undecodable} of {states} sampled states of {kind:?}")
    }

    pub(crate) fn details(&self, kind: &str) -> String {
        format!("{}: {}", self.summary(kind), self.first_error.as_deref().unwrap_or_default())
    }
}
