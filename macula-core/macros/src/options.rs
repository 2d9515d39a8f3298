//! Options of `#[actor(…)]`, of `#[entity(…)]` and of `#[request(…)]`.
//!
//! A node checks names too. The checks here report the same mistakes at their line.

use proc_macro2::{Span, TokenStream};
use syn::meta::ParseNestedMeta;
use syn::parse::{Parse, ParseStream, Parser as _};
use syn::{Attribute, Error, Expr, Ident, LitInt, LitStr, Path, Result, Type, parse_quote};

const KIND_LEN_MAX: usize = 64;
const NAME_LEN_MAX: usize = 256;

/// Attribute on an `impl` block.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum BlockKind {
    Actor,
    Entity,
}

impl BlockKind {
    pub(crate) const fn attribute(self) -> &'static str {
        match self {
            Self::Actor => "#[actor]",
            Self::Entity => "#[entity]",
        }
    }

    pub(crate) const fn context_name(self) -> &'static str {
        match self {
            Self::Actor => "ActorContext",
            Self::Entity => "EntityContext",
        }
    }
}

/// Reads the options of `#[actor(…)]`, and returns the path of the library if they name one.
pub(crate) fn actor_library(tokens: TokenStream) -> Result<Option<Path>> {
    let mut library = None;
    let parser = syn::meta::parser(|option| {
        match key_of(&option).as_str() {
        "crate" => set(&mut library, &option),
        "message" | "state" | "arguments" | "crate_path" => Err(option.error(
            "this is an option of `#[ractor::actor]`: here the struct is the state, so write only `#[actor]`",
        )),
        _ => Err(option.error("unknown option: `#[actor]` has only `crate`. An actor gets its name from `worker(id)`")),
    }
    });
    parser.parse2(tokens)?;
    Ok(library)
}

/// Options of `#[entity(…)]`.
pub(crate) struct BlockOptions {
    pub(crate) kind: String,
    /// Path of `macula_workload`.
    pub(crate) library: Path,
    pub(crate) versions: Option<VersionChain>,
    pub(crate) has_pure_reads: bool,
}

impl BlockOptions {
    pub(crate) fn parse(tokens: TokenStream, errors: &mut Vec<Error>) -> Self {
        let mut kind = None;
        let mut library = None;
        let mut version = None;
        let mut from = None;
        let mut stores_previous = false;
        let mut has_pure_reads = false;
        let parser = syn::meta::parser(|option| match key_of(&option).as_str() {
            "kind" => set(&mut kind, &option),
            "version" => set(&mut version, &option),
            "from" => set(&mut from, &option),
            "store_previous" => enable(&mut stores_previous, &option),
            "pure_reads" => enable(&mut has_pure_reads, &option),
            "crate" => set(&mut library, &option),
            _ => {
                let text = "unknown option: `#[entity]` has `kind`, `version`, `from`, `store_previous`, `pure_reads` and `crate`";
                Err(option.error(text))
            }
        });

        let kind = parser.parse2(tokens).and_then(|()| checked_kind(kind));
        let kind = kind.unwrap_or_else(|error| {
            errors.push(error);
            String::new()
        });
        let versions = VersionChain::new(version, from, stores_previous).unwrap_or_else(|error| {
            errors.push(error);
            None
        });
        let library = library.unwrap_or_else(|| parse_quote!(::macula_workload));
        Self { kind, library, versions, has_pure_reads }
    }
}

/// Versions of a state.
pub(crate) struct VersionChain {
    /// Oldest version that the program reads.
    pub(crate) oldest: u32,
    /// Types of the versions before the current one, from the oldest.
    pub(crate) earlier: Vec<Type>,
    pub(crate) stores_previous: bool,
}

impl VersionChain {
    fn new(
        version: Option<LitInt>,
        from: Option<EarlierTypes>,
        stores_previous: bool,
    ) -> Result<Option<Self>> {
        let Some(literal) = version else {
            if from.is_some() || stores_previous {
                let text = "a conversion needs the number of the new version: add `version = 2`";
                return Err(Error::new(Span::call_site(), text));
            }
            return Ok(None);
        };

        let version: u32 = literal.base10_parse()?;
        let has_from = from.is_some();
        let earlier = from.map(|from| from.0).unwrap_or_default();
        let oldest = version.saturating_sub(u32::try_from(earlier.len()).unwrap_or(u32::MAX));
        let text = if oldest == 0 {
            "versions begin at 1, and each type in `from` is one version before the next"
        } else if version > 1 && !has_from {
            "name the previous type with `from = TYPE`, or write `from = []` if no earlier state is stored"
        } else if stores_previous && earlier.is_empty() {
            "`store_previous` needs the previous type in `from`"
        } else {
            return Ok(Some(Self { oldest, earlier, stores_previous }));
        };
        Err(Error::new(literal.span(), text))
    }
}

/// Value of `from`: one type, or a list of types in brackets.
struct EarlierTypes(Vec<Type>);

impl Parse for EarlierTypes {
    fn parse(input: ParseStream<'_>) -> Result<Self> {
        if !input.peek(syn::token::Bracket) {
            return Ok(Self(vec![input.parse()?]));
        }

        let list;
        syn::bracketed!(list in input);
        let types = list.parse_terminated(<Type as Parse>::parse, syn::Token![,])?;
        Ok(Self(types.into_iter().collect()))
    }
}

/// Options of `#[request(…)]`.
#[derive(Default)]
pub(crate) struct MethodOptions {
    pub(crate) name: Option<LitStr>,
    pub(crate) type_name: Option<Ident>,
    pub(crate) condition: Option<Expr>,
    pub(crate) is_private: bool,
    pub(crate) is_report: bool,
    pub(crate) is_tuple: bool,
    pub(crate) has_typed_error: bool,
}

impl MethodOptions {
    pub(crate) fn parse(attributes: &[Attribute], kind: BlockKind) -> Result<Self> {
        let is_actor = kind == BlockKind::Actor;
        let mut options = Self::default();
        for attribute in attributes {
            attribute.parse_nested_meta(|option| match key_of(&option).as_str() {
                "name" => set(&mut options.name, &option),
                "type" => set(&mut options.type_name, &option),
                "private" => enable(&mut options.is_private, &option),
                "report" if !is_actor => enable(&mut options.is_report, &option),
                "tuple" => enable(&mut options.is_tuple, &option),
                "typed_error" if !is_actor => enable(&mut options.has_typed_error, &option),
                "typed_error" => Err(option.error("the caller of an actor gets the error of `Result<T, E>` without this option, and nothing is rolled back")),
                "when" if is_actor => set(&mut options.condition, &option),
                "when" => Err(option.error("an entity puts no request off: return an error, or keep the request in the state")),
                _ if is_actor => Err(option.error(
                    "unknown option: `#[request]` has `name`, `private`, `tuple`, `type` and `when`",
                )),
                _ => Err(option.error(
                    "unknown option: `#[request]` has `name`, `private`, `report`, `tuple`, `type` and `typed_error`",
                )),
            })?;
        }

        if let Some(name) = &options.name {
            check_name(name)?;
        }
        Ok(options)
    }
}

fn key_of(option: &ParseNestedMeta<'_>) -> String {
    option.path.get_ident().map(Ident::to_string).unwrap_or_default()
}

fn set<T: Parse>(value: &mut Option<T>, option: &ParseNestedMeta<'_>) -> Result<()> {
    match value.replace(option.value()?.parse()?) {
        Some(_) => Err(option.error("the option is given twice")),
        None => Ok(()),
    }
}

fn enable(flag: &mut bool, option: &ParseNestedMeta<'_>) -> Result<()> {
    if option.input.peek(syn::Token![=]) {
        return Err(option.error("the option takes no value"));
    }
    *flag = true;
    Ok(())
}

fn checked_kind(literal: Option<LitStr>) -> Result<String> {
    let missing = "stored data needs a name for the kind: write `#[entity(kind = \"NAME\")]`";
    let literal = literal.ok_or_else(|| Error::new(Span::call_site(), missing))?;
    let kind = literal.value();
    let is_legal = |c: char| c.is_ascii_alphanumeric() || c == '_' || c == '-';
    let text = if !(1..=KIND_LEN_MAX).contains(&kind.len()) || !kind.chars().all(is_legal) {
        format!("a kind has 1 to {KIND_LEN_MAX} ASCII letters, digits, `_` and `-`")
    } else if ["entities", "macula-jobs"].contains(&kind.as_str()) {
        format!("the kind {kind:?} is reserved")
    } else {
        return Ok(kind);
    };
    Err(Error::new(literal.span(), text))
}

fn check_name(literal: &LitStr) -> Result<()> {
    let name = literal.value();
    let text = if !(1..=NAME_LEN_MAX).contains(&name.len()) || name.contains(char::is_control) {
        format!("the name of a request has 1 to {NAME_LEN_MAX} bytes, and no control character")
    } else if name.starts_with("macula.") {
        "names that begin with `macula.` are reserved".to_owned()
    } else {
        return Ok(());
    };
    Err(Error::new(literal.span(), text))
}
