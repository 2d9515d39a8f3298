//! Lists of the entities with a label.

use std::ops::{Range, RangeBounds};
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::try_join_all;
use macula_core::network::BoxedFuture;
use macula_core::wire;
use macula_platform_store::kv::limits::PAGE_MAX;
use serde::de::DeserializeOwned;

use super::check::is_label_checked;
use super::deploys::is_label_unchanged;
use super::filter::LabelFilter;
use crate::address::{check_identifier, check_kind};
use crate::error::Error;
use crate::key::LabelValue;
use crate::operator::inspect::EntityPage;
use crate::operator::unknown_kinds::check_known;
use crate::rows;
use crate::runtime::{EntityRuntime, EntityRuntimeInternals as _};
use crate::store::scan::{RowScan, ScanOrder};
use crate::store::{EntityStore, RowPage};

/// Encoding of `()` and `None`, which stands for a missing summary.
const NIL: &[u8] = &[0xc0];

/// Page of a search with summaries of the type `S`, from [`LabelQuery::rows`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct LabelPage<S> {
    /// The matches. A page may be empty although more follow.
    pub rows: Vec<LabelRow<S>>,
    /// Cursor for [`LabelQuery::after`]; `None` on the last page.
    pub next: Option<String>,
    /// True if rows may be missing or wrong: the label is new or has changed, the kind has no host, or a worker of Citus is down.
    pub is_partial: bool,
}

/// Entity that a search has found.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct LabelRow<S> {
    /// Id of the entity.
    pub id: String,
    /// Parts of the value that has matched. A text or an integer is one part.
    pub parts: Vec<LabelValue>,
    /// Summary of the committed state.
    pub summary: S,
}

/// Search for the entities with a label, which begins when it is awaited.
///
/// The result is an [`EntityPage`], in the order of the values and then of the ids. An entity is listed once for each of its
/// values that match.
///
/// `Entities::label` declares a label, and `Node::find` begins a search.
///
#[cfg_attr(not(doctest), doc = include_str!("../../doc/label_query.md"))]
#[derive(derive_more::Debug, Clone)]
#[debug("LabelQuery({kind}, {label})")]
#[must_use = "a search does nothing unless it is awaited"]
#[doc(alias = "secondary index")]
pub struct LabelQuery {
    runtime: EntityRuntime,
    kind: String,
    label: String,
    filter: LabelFilter,
    is_reverse: bool,
    after: Option<String>,
    max: usize,
}

/// Rows of a label that a search has read.
struct FoundLabels {
    page: RowPage,
    has_all_servers: bool,
}

/// Lists the entities of a kind that have a label.
pub fn find_by_label(runtime: &EntityRuntime, kind: String, label: String) -> LabelQuery {
    LabelQuery {
        runtime: runtime.clone(),
        kind,
        label,
        filter: LabelFilter::default(),
        is_reverse: false,
        after: None,
        max: 100,
    }
}

impl LabelQuery {
    /// Lists only the entities with this value: the short form of a [`range`](Self::range).
    pub fn equals(self, value: impl Into<LabelValue>) -> Self {
        let value = value.into();
        self.range(value.clone()..=value)
    }

    /// Lists only the entities with a value in this range, and in all earlier ones.
    ///
    /// In a value with several parts, the range applies to the first part after the [`prefix`](Self::prefix).
    pub fn range<V: Into<LabelValue> + Clone>(mut self, range: impl RangeBounds<V>) -> Self {
        self.filter.ranges.push(
            [range.start_bound(), range.end_bound()].map(|bound| bound.cloned().map(V::into)),
        );
        self
    }

    /// Continues after a page, whose [`next`](EntityPage::next) is the cursor.
    pub fn after(self, cursor: impl Into<String>) -> Self {
        Self { after: Some(cursor.into()), ..self }
    }

    /// Sets the maximum number of ids, from 1 to 1,000. The default is 100.
    pub fn max(self, max: usize) -> Self {
        Self { max: max.clamp(1, PAGE_MAX), ..self }
    }

    /// Lists only the values that begin with this part, or with this tuple of parts. A further call adds further parts.
    ///
    /// Each part has to be equal: `"acme"` does not match `"acme-labs"`.
    pub fn prefix(mut self, parts: impl Into<LabelValue>) -> Self {
        let parts: LabelValue = parts.into();
        self.filter.prefix.extend(parts.into_parts());
        self
    }

    /// Lists the greatest values first.
    #[doc(alias("descending", "rev"))]
    pub fn reverse(self) -> Self {
        Self { is_reverse: true, ..self }
    }

    /// Runs the search, and returns each id with its value and the summary that `Entities::label_summary` has stored.
    ///
    /// For a label without a summary, `S` is `()`. A partial page leaves out the rows whose summary is no `S` yet.
    ///
    /// # Errors
    ///
    /// The errors of the search, and [`Error::Undecodable`] if a summary of a complete label is no `S`.
    pub async fn rows<S: DeserializeOwned>(self) -> Result<LabelPage<S>, Error> {
        let LabelPage { rows: found, next, is_partial } = self.run().await?;
        let mut rows = Vec::with_capacity(found.len());
        for LabelRow { id, parts, summary } in found {
            match wire::decode(if summary.is_empty() { NIL } else { &summary }) {
                Ok(summary) => rows.push(LabelRow { id, parts, summary }),
                Err(_) if is_partial => {}
                Err(error) => {
                    let Self { kind, label, .. } = &self;
                    return Err(Error::Undecodable(format!(
                        "the label {label:?} of {kind}/{id} has no summary of this type: {error}"
                    )));
                }
            }
        }
        Ok(LabelPage { rows, next, is_partial })
    }

    fn run(&self) -> BoxedFuture<'_, Result<LabelPage<Bytes>, Error>> {
        // Boxed, so that programs do not compile the search for each type of summary.
        Box::pin(async move {
            let Self { runtime, kind, label, .. } = self;
            check_kind(kind)?;
            check_identifier("the name of a label", label)?;
            runtime.check_kind_access(kind)?;

            let table = Arc::new(runtime.read_table().await?);
            if !table.kinds.contains_key(&**kind) {
                check_known(runtime, kind).await?;
            }
            let Some((marker, _)) = &table.marker else {
                return Ok(LabelPage { rows: Vec::new(), next: None, is_partial: true });
            };
            let store = runtime.0.parts.stores.open_marked(marker).await?;
            let is_complete = is_label_unchanged(runtime, &*store, &table, kind, label).await?
                || is_label_checked(runtime, &table, kind, label).await?;

            let keys = self.filter.keys(label)?;
            let FoundLabels { page: found, has_all_servers } =
                self.read(&*store, keys.ranges).await?;
            let is_complete = is_complete && has_all_servers;

            // A bound that is no integer is an error only if nothing else matches, and the label is known to have integers.
            if found.rows.is_empty() && is_complete {
                for integers in keys.skipped_integers {
                    let first = format!("{}{integers}", rows::labels(kind));
                    if RowScan::of_prefix(&*store, &first).has_rows().await? {
                        return Err(Error::Invalid(format!(
                            "the label {label:?} has only integers"
                        )));
                    }
                }
            }
            Ok(self.page(found, !is_complete))
        })
    }

    /// Reads the first rows of some ranges that follow the cursor, in the order of the search.
    async fn read(
        &self,
        store: &dyn EntityStore,
        ranges: Vec<Range<String>>,
    ) -> Result<FoundLabels, Error> {
        let last = self.last_key()?;
        let labels = rows::labels(&self.kind);
        let mut scans = Vec::new();
        for Range { mut start, mut end } in ranges {
            match &last {
                Some(last) if self.is_reverse => end = end.min(last.clone()),
                Some(last) => start = start.max(rows::after(last)),
                None => {}
            }

            let scan =
                RowScan::between(store, format!("{labels}{start}"), format!("{labels}{end}"));
            let scan = scan.page_rows(self.max).available();
            if self.is_reverse {
                scans.insert(0, scan.order(ScanOrder::Descending));
            } else {
                scans.push(scan);
            }
        }

        let mut found = RowPage::default();
        let reads: Vec<_> = scans.iter_mut().map(RowScan::next_page).collect();
        for page in try_join_all(reads).await?.into_iter().flatten() {
            found.rows.extend(page.rows);
            found.has_more = page.has_more || found.rows.len() > self.max;
            if found.has_more {
                break;
            }
        }
        found.rows.truncate(self.max);
        Ok(FoundLabels { page: found, has_all_servers: !scans.iter().any(RowScan::is_partial) })
    }

    /// Returns the key that the cursor names, without the prefix of the kind.
    fn last_key(&self) -> Result<Option<String>, Error> {
        match self.after.as_ref().map(|cursor| cursor.replace("~1", "\t").replace("~0", "~")) {
            None => Ok(None),
            Some(last) if last.contains('\t') => Ok(Some(format!("{}/{last}", self.label))),
            Some(_) => Err(Error::Invalid("the cursor is not the `next` of a page".to_owned())),
        }
    }

    fn page(&self, found: RowPage, is_partial: bool) -> LabelPage<Bytes> {
        let prefix = format!("{}{}/", rows::labels(&self.kind), self.label);
        let last = found.rows.last().and_then(|(key, _)| key.strip_prefix(&prefix));
        // People type the cursor, so it has no tab.
        let cursor = |key: &str| key.replace('~', "~0").replace('\t', "~1");
        let next = if found.has_more { last.map(cursor) } else { None };

        let rows = found.rows.into_iter().filter_map(|(key, summary)| {
            let (value, id) = key.strip_prefix(&prefix)?.split_once('\t')?;
            Some(LabelRow { id: id.to_owned(), parts: LabelValue::parse_parts(value)?, summary })
        });
        LabelPage { rows: rows.collect(), next, is_partial }
    }
}

impl IntoFuture for LabelQuery {
    type Output = Result<EntityPage, Error>;
    type IntoFuture = BoxedFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            let LabelPage { rows, next, is_partial } = self.run().await?;
            Ok(EntityPage { ids: rows.into_iter().map(|row| row.id).collect(), next, is_partial })
        })
    }
}
