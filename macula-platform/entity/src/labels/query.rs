//! Lists of the entities with a label.

use std::ops::{Bound, RangeBounds};

use macula_core::network::BoxedFuture;
use macula_platform_store::kv::limits::PAGE_MAX;

use super::check::is_label_checked;
use crate::address::{check_identifier, check_kind};
use crate::error::Error;
use crate::label_value::{LabelValue, check_labels};
use crate::operator::inspect::EntityPage;
use crate::operator::unknown_kinds::check_known;
use crate::rows;
use crate::runtime::{EntityRuntime, EntityRuntimeInternals as _};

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
    ranges: Vec<[Bound<LabelValue>; 2]>,
    after: Option<String>,
    max: usize,
}

/// Lists the entities of a kind that have a label.
pub fn find_by_label(runtime: &EntityRuntime, kind: String, label: String) -> LabelQuery {
    LabelQuery { runtime: runtime.clone(), kind, label, ranges: Vec::new(), after: None, max: 100 }
}

impl LabelQuery {
    /// Lists only the entities with this value: the short form of a [`range`](Self::range).
    pub fn equals(self, value: impl Into<LabelValue>) -> Self {
        let value = value.into();
        self.range(value.clone()..=value)
    }

    /// Lists only the entities with a value in this range, and in all earlier ones.
    pub fn range<V: Into<LabelValue> + Clone>(mut self, range: impl RangeBounds<V>) -> Self {
        self.ranges.push(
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

    async fn run(self) -> Result<EntityPage, Error> {
        let Self { runtime, kind, label, .. } = &self;
        check_kind(kind)?;
        check_identifier("the name of a label", label)?;
        runtime.check_kind_access(kind)?;

        let table = runtime.read_table().await?;
        if !table.kinds.contains_key(&**kind) {
            check_known(runtime, kind).await?;
        }
        let is_partial = !is_label_checked(runtime, &table, kind, label).await?;
        let mut page = EntityPage { is_partial, ..EntityPage::default() };
        let Some((marker, _)) = &table.marker else { return Ok(page) };
        let store = runtime.0.parts.stores.open_marked(marker).await?;

        let prefix = format!("{}{label}/", rows::labels(kind));
        // Operators give each value as text, and a release can change the type of a label. So both types are read.
        let integers = self.key_range(&prefix, 'i');
        let ranges = integers.clone().into_iter().chain([self.key_range(&prefix, 't')?]);
        let mut found = Vec::new();
        let mut has_more = false;
        for (from, to) in ranges {
            if from < to && !has_more {
                let read = store.range(from, to, self.max).await?;
                found.extend(read.rows);
                has_more = read.has_more || found.len() > self.max;
            }
        }

        // A bound that is no integer is an error only if nothing else matches, and the label is known to have integers.
        let first = format!("{prefix}i");
        if let Err(error) = integers
            && found.is_empty()
            && !is_partial
            && !store.range(first.clone(), rows::end_of(&first), 1).await?.rows.is_empty()
        {
            return Err(error);
        }

        let mut keys = found.iter().take(self.max).filter_map(|(key, _)| key.strip_prefix(&prefix));
        page.ids.extend(keys.clone().filter_map(|key| Some(key.split_once('\t')?.1.into())));
        if has_more {
            // People type the cursor, so it has no tab.
            page.next = keys.next_back().map(|key| key.replace('~', "~0").replace('\t', "~1"));
        }
        Ok(page)
    }

    /// Returns the first key of the page and the end of the range, among the values whose stored form has this tag.
    fn key_range(&self, prefix: &str, tag: char) -> Result<(String, String), Error> {
        let label = &self.label;
        let first = format!("{prefix}{tag}");
        let key = |value: &LabelValue| {
            let text = value.to_string();
            let value = match text.parse() {
                _ if tag == 't' => LabelValue::Text(text),
                Ok(number) => LabelValue::Integer(number),
                Err(_) => Err(Error::Invalid(format!("the label {label:?} has only integers")))?,
            };
            let stored = value.stored(label);
            check_labels([stored.clone()].into())?;
            Ok::<_, Error>(rows::labels(&self.kind) + &stored + "\t")
        };

        let mut to = rows::end_of(&first);
        let mut from = first;
        for [start, end] in &self.ranges {
            from = match start {
                Bound::Included(value) => from.max(key(value)?),
                Bound::Excluded(value) => from.max(rows::end_of(&key(value)?)),
                Bound::Unbounded => from,
            };
            to = match end {
                Bound::Included(value) => to.min(rows::end_of(&key(value)?)),
                Bound::Excluded(value) => to.min(key(value)?),
                Bound::Unbounded => to,
            };
        }

        match self.after.as_ref().map(|cursor| cursor.replace("~1", "\t").replace("~0", "~")) {
            None => Ok((from, to)),
            Some(last) if last.contains('\t') => {
                Ok((from.max(rows::after(&[prefix, &last].concat())), to))
            }
            Some(_) => Err(Error::Invalid("the cursor is not the `next` of a page".to_owned())),
        }
    }
}

impl IntoFuture for LabelQuery {
    type Output = Result<EntityPage, Error>;
    type IntoFuture = BoxedFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.run())
    }
}
