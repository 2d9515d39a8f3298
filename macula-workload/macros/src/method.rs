//! Description of a request, read from the signature of its method.

use heck::ToUpperCamelCase as _;
use proc_macro2::Span;
use quote::{ToTokens, format_ident};
use syn::ext::IdentExt as _;
use syn::visit_mut::{self, VisitMut};
use syn::{
    Attribute, Error, FnArg, GenericArgument, Ident, ImplItemFn, LitStr, Pat, PatType, Path,
    PathArguments, PathSegment, Result, ReturnType, Signature, Type, Visibility, parse_quote,
};

use crate::options::MethodOptions;

/// Methods of each `EntityRef`, which would hide a call with the same name.
const TAKEN_NAMES: [&str; 8] =
    ["call", "clone", "clone_from", "clone_into", "into", "state", "to_owned", "try_into"];

/// Attributes of a method that move to its request's type.
const TYPE_ATTRIBUTES: [&str; 3] = ["derive", "schemars", "serde"];

/// Attributes of a parameter that stay with the parameter. All others move to its field.
const PARAMETER_ATTRIBUTES: [&str; 6] = ["allow", "cfg", "deny", "expect", "forbid", "warn"];

/// Method that handles a request.
pub(crate) struct RequestMethod {
    pub(crate) method: Ident,
    pub(crate) visibility: Visibility,
    pub(crate) stored_name: String,
    pub(crate) type_name: Ident,
    pub(crate) type_attributes: Vec<Attribute>,
    /// The attributes `#[cfg]`.
    pub(crate) conditions: Vec<Attribute>,
    pub(crate) deprecation: Option<Attribute>,
    pub(crate) fields: Vec<RequestField>,
    /// Number of fields before the context, if the method takes the context.
    pub(crate) context_index: Option<usize>,
    pub(crate) reply: Type,
    pub(crate) is_fallible: bool,
    pub(crate) is_private: bool,
    /// True if the method takes `&self`.
    pub(crate) is_read_only: bool,
    pub(crate) is_report: bool,
    pub(crate) is_tuple: bool,
}

/// Parameter whose value is part of the request.
pub(crate) struct RequestField {
    pub(crate) attributes: Vec<Attribute>,
    pub(crate) name: Ident,
    pub(crate) ty: Type,
}

impl RequestMethod {
    /// Reads a method; `None` if the method is no request.
    pub(crate) fn parse(item: &ImplItemFn, state: &Path, earlier: &[Self]) -> Result<Option<Self>> {
        let signature = &item.sig;
        let options = select(&item.attrs, &["request"]);
        if signature.asyncness.is_none() && options.is_empty() {
            return Ok(None);
        }

        let options = MethodOptions::parse(&options)?;
        let camel_case = signature.ident.unraw().to_string().to_upper_camel_case();
        let stored_name = options.name.as_ref().map_or_else(|| camel_case.clone(), LitStr::value);
        check_signature(signature)?;

        let mut type_name =
            options.type_name.unwrap_or_else(|| format_ident!("{}{camel_case}", name_of(state)));
        type_name.set_span(generated_at(signature.ident.span()));

        let mut types = TypeResolver { state, request: &type_name, error: None };
        let (fields, context_index) = parameters_of(signature, &mut types)?;
        if options.is_report && fields.len() != 1 {
            return refuse(
                &signature.ident,
                "a report has one parameter beside the context: `Finished<JOB>`",
            );
        }

        let (reply, is_fallible) = reply_of(&signature.output);
        let request = Self {
            method: signature.ident.clone(),
            visibility: item.vis.clone(),
            stored_name,
            reply: types.resolve(reply)?,
            type_name,
            type_attributes: select(&item.attrs, &TYPE_ATTRIBUTES),
            conditions: select(&item.attrs, &["cfg"]),
            deprecation: select(&item.attrs, &["deprecated"]).pop(),
            fields,
            context_index,
            is_fallible,
            is_private: options.is_private || options.is_report,
            is_read_only: takes_shared_self(signature),
            is_report: options.is_report,
            is_tuple: options.is_tuple || options.is_report,
        };
        request.check_names(earlier)?;
        Ok(Some(request))
    }

    fn check_names(&self, earlier: &[Self]) -> Result<()> {
        let Self { method, stored_name, .. } = self;
        if !self.is_private && TAKEN_NAMES.iter().any(|name| method == name) {
            let text = format!(
                "`EntityRef` has its own `{method}`: rename the method. `#[request(name = {stored_name:?})]` keeps its stored name"
            );
            return refuse(method, &text);
        }

        // Two conditions may exclude each other. If they do not, `spawn_entities` fails.
        let coexists = |other: &&Self| self.conditions.is_empty() || other.conditions.is_empty();
        let namesake =
            earlier.iter().filter(coexists).find(|other| other.stored_name == *stored_name);
        if let Some(Self { method: other, .. }) = namesake {
            let text = format!(
                "`{other}` is stored as {stored_name:?} too: set another `#[request(name = \"NAME\")]`"
            );
            return refuse(method, &text);
        }
        Ok(())
    }
}

/// Removes the attributes that describe a request, and allows a request that awaits nothing.
pub(crate) fn replace_attributes(item: &mut ImplItemFn) {
    if item.sig.asyncness.is_none() && select(&item.attrs, &["request"]).is_empty() {
        return;
    }

    item.attrs.retain(|attribute| {
        !is_one_of(attribute, &["request"]) && !is_one_of(attribute, &TYPE_ATTRIBUTES)
    });
    item.attrs.push(parse_quote!(#[allow(clippy::unused_async, reason = "a request is async")]));
    for parameter in &mut item.sig.inputs {
        if let FnArg::Typed(parameter) = parameter {
            parameter.attrs.retain(|attribute| is_one_of(attribute, &PARAMETER_ATTRIBUTES));
        }
    }
}

/// Returns a span whose errors point at the program's code, and which lints treat as generated code.
pub(crate) fn generated_at(span: Span) -> Span {
    Span::call_site().located_at(span)
}

/// Returns the name of a type, without its module.
pub(crate) fn name_of(path: &Path) -> String {
    path.segments.last().map(|last| last.ident.unraw().to_string()).unwrap_or_default()
}

/// Returns a type without its parentheses, which include the invisible ones of `macro_rules!`.
pub(crate) fn ungrouped(ty: &Type) -> &Type {
    match ty {
        Type::Group(group) => ungrouped(&group.elem),
        Type::Paren(group) => ungrouped(&group.elem),
        _ => ty,
    }
}

fn refuse<T>(tokens: impl ToTokens, text: &str) -> Result<T> {
    Err(Error::new_spanned(tokens, text))
}

fn is_one_of(attribute: &Attribute, names: &[&str]) -> bool {
    names.iter().any(|name| attribute.path().is_ident(name))
}

fn select(attributes: &[Attribute], names: &[&str]) -> Vec<Attribute> {
    attributes.iter().filter(|attribute| is_one_of(attribute, names)).cloned().collect()
}

/// Returns the last segment of a type that has this name.
fn segment_named<'a>(ty: &'a Type, name: &str) -> Option<&'a PathSegment> {
    let Type::Path(ty) = ungrouped(ty) else { return None };
    ty.path.segments.last().filter(|last| last.ident == name)
}

fn takes_shared_self(signature: &Signature) -> bool {
    let receiver = signature.receiver().map(|receiver| &*receiver.ty);
    matches!(receiver, Some(Type::Reference(to)) if to.mutability.is_none())
}

fn check_signature(signature: &Signature) -> Result<()> {
    let borrows_self =
        signature.receiver().is_some_and(|receiver| matches!(*receiver.ty, Type::Reference(_)));
    let text = if signature.asyncness.is_none() {
        "a request is an `async fn`"
    } else if signature.unsafety.is_some() {
        "a request cannot be `unsafe`"
    } else if !borrows_self {
        "a request takes `&mut self` or `&self`: put other async functions into another `impl` block"
    } else if !signature.generics.params.is_empty() {
        "the method of a request cannot be generic: implement `Request` for a generic type"
    } else {
        return Ok(());
    };
    refuse(&signature.ident, text)
}

/// Returns the fields, and the index of the context.
fn parameters_of(
    signature: &Signature,
    types: &mut TypeResolver<'_>,
) -> Result<(Vec<RequestField>, Option<usize>)> {
    let mut fields = Vec::new();
    let mut context_index = None;
    for parameter in &signature.inputs {
        let FnArg::Typed(parameter) = parameter else { continue };
        if let Some(condition) = select(&parameter.attrs, &["cfg"]).pop() {
            return refuse(condition, "put `#[cfg]` on the method, and not on a parameter");
        }
        match ungrouped(&parameter.ty) {
            Type::Reference(to) if segment_named(&to.elem, "EntityContext").is_some() => {
                if context_index.replace(fields.len()).is_some() {
                    return refuse(parameter, "a request takes its context only once");
                }
            }
            ty if segment_named(ty, "EntityContext").is_some() => {
                return refuse(ty, "the context is borrowed: write `&EntityContext<Self>`");
            }
            _ => fields.push(field_of(parameter, types)?),
        }
    }
    Ok((fields, context_index))
}

fn field_of(parameter: &PatType, types: &mut TypeResolver<'_>) -> Result<RequestField> {
    let Pat::Ident(pattern) = &*parameter.pat else {
        return refuse(&parameter.pat, "a parameter is stored under its name: write `name: Type`");
    };

    let mut name = field_name(&pattern.ident);
    name.set_span(generated_at(pattern.ident.span()));

    let mut attributes = parameter.attrs.clone();
    attributes.retain(|attribute| !is_one_of(attribute, &PARAMETER_ATTRIBUTES));
    Ok(RequestField { attributes, name, ty: types.resolve((*parameter.ty).clone())? })
}

/// Returns the name of a parameter without leading underscores, so that one that is no longer used keeps its stored name.
fn field_name(parameter: &Ident) -> Ident {
    let written = parameter.to_string();
    let trimmed = written.trim_start_matches('_');
    if let Ok(name) = syn::parse_str(trimmed) {
        return name;
    }

    // The rest is a keyword, as in `_type`, or no name at all, as in `_1`. Four keywords have no raw form.
    let has_raw_form = trimmed.starts_with(char::is_alphabetic)
        && !["crate", "self", "Self", "super"].contains(&trimmed);
    if has_raw_form { Ident::new_raw(trimmed, Span::call_site()) } else { parameter.clone() }
}

/// Returns the type of the reply, and true if the method returns it in a `Result`.
fn reply_of(output: &ReturnType) -> (Type, bool) {
    let ReturnType::Type(_, ty) = output else { return (parse_quote!(()), false) };
    let Some(result) = segment_named(ty, "Result") else { return ((**ty).clone(), false) };
    if let PathArguments::AngleBracketed(arguments) = &result.arguments
        && let Some(GenericArgument::Type(reply)) = arguments.args.first()
    {
        return (reply.clone(), true);
    }
    (parse_quote!(()), true)
}

/// Visitor that makes a type of a signature valid outside of its `impl` block.
struct TypeResolver<'a> {
    state: &'a Path,
    request: &'a Ident,
    error: Option<Error>,
}

impl TypeResolver<'_> {
    fn resolve(&mut self, mut ty: Type) -> Result<Type> {
        self.visit_type_mut(&mut ty);
        self.error.take().map_or(Ok(ty), Err)
    }
}

impl VisitMut for TypeResolver<'_> {
    fn visit_type_mut(&mut self, ty: &mut Type) {
        let text = match ty {
            Type::Reference(_) => {
                "requests and replies are sent to other nodes: use an owned type, such as `String` for `&str`"
            }
            Type::ImplTrait(_) => "requests and replies are decoded: name the type",
            Type::Path(named) if named.path.is_ident(self.request) => {
                "the request's type would have this name too: give the method `#[request(type = AnotherName)]`"
            }
            _ => return visit_mut::visit_type_mut(self, ty),
        };
        self.error = Some(Error::new_spanned(ty, text));
    }

    fn visit_path_mut(&mut self, path: &mut Path) {
        visit_mut::visit_path_mut(self, path);
        if path.segments.first().is_some_and(|first| first.ident == "Self") {
            let written = std::mem::replace(path, self.state.clone());
            path.segments.extend(written.segments.into_iter().skip(1));
        }
    }
}
