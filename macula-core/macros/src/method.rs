//! Description of a request, read from the signature of its method.

use heck::ToUpperCamelCase as _;
use proc_macro2::Span;
use quote::{ToTokens, format_ident};
use syn::ext::IdentExt as _;
use syn::visit_mut::{self, VisitMut};
use syn::{
    Attribute, Error, Expr, FnArg, GenericArgument, Ident, ImplItemFn, LitStr, Pat, PatType, Path,
    PathArguments, PathSegment, ReceiverKind, Result, ReturnType, Safety, Signature, Token, Type,
    Visibility, parse_quote,
};

use crate::options::{BlockKind, MethodOptions};

/// Methods of each handle, which would hide a call with the same name.
const TAKEN_NAMES: [&str; 7] =
    ["call", "clone", "clone_from", "clone_into", "into", "to_owned", "try_into"];

/// Further such methods of an `EntityRef`.
const ENTITY_NAMES: [&str; 1] = ["state"];

/// Further such methods of an `ActorHandle`.
const ACTOR_NAMES: [&str; 10] = [
    "actor_availability",
    "actor_path",
    "eq",
    "incarnation",
    "kill_actor",
    "mailbox_stats",
    "ne",
    "wait_exit",
    "wait_restarted",
    "wait_running",
];

/// Attributes that make a function the start or the stop of an actor.
pub(crate) const HOOK_ATTRIBUTES: [&str; 2] = ["start", "stop"];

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
    pub(crate) arguments: Vec<MethodArgument>,
    /// Function that tells whether the request can be handled now.
    pub(crate) guard: Option<RequestGuard>,
    pub(crate) reply: Type,
    /// True if the method returns its reply in a `Result` whose error is a failure.
    pub(crate) is_fallible: bool,
    /// True if the reply is a `Result` whose error rolls the request back.
    pub(crate) has_typed_error: bool,
    pub(crate) is_private: bool,
    /// True if the method takes `&self`.
    pub(crate) is_read_only: bool,
    pub(crate) is_report: bool,
    pub(crate) is_tuple: bool,
    /// True if a parameter or the reply has a `'static` reference, which cannot be decoded.
    pub(crate) has_reference: bool,
}

/// Parameter whose value is part of the request.
pub(crate) struct RequestField {
    pub(crate) attributes: Vec<Attribute>,
    pub(crate) name: Ident,
    /// Name of the parameter as the method has it.
    pub(crate) parameter: Ident,
    pub(crate) ty: Type,
}

/// Value that a parameter gets.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum MethodArgument {
    /// The field with this index.
    Field(usize),
    Context,
    Responder,
}

/// Condition of `#[request(when = …)]`.
pub(crate) struct RequestGuard {
    pub(crate) condition: Expr,
    /// The method's own `self`, which is the one that the condition can name.
    pub(crate) receiver: Token![self],
}

/// Parameters of a function, without its `self`.
#[derive(Default)]
pub(crate) struct ParameterList {
    pub(crate) fields: Vec<RequestField>,
    pub(crate) arguments: Vec<MethodArgument>,
    /// Type `T` of a parameter `Responder<T>`.
    pub(crate) later_reply: Option<Type>,
}

impl RequestMethod {
    /// Reads a method; `None` if the method is no request.
    pub(crate) fn parse(
        item: &ImplItemFn,
        kind: BlockKind,
        state: &Path,
        earlier: &[Self],
    ) -> Result<Option<Self>> {
        let signature = &item.sig;
        let options = select(&item.attrs, &["request"]);
        if signature.asyncness.is_none() && options.is_empty() {
            return Ok(None);
        }

        let options = MethodOptions::parse(&options, kind)?;
        let camel_case = signature.ident.unraw().to_string().to_upper_camel_case();
        let stored_name = options.name.as_ref().map_or_else(|| camel_case.clone(), LitStr::value);
        check_signature(signature, kind)?;

        let mut type_name =
            options.type_name.unwrap_or_else(|| format_ident!("{}{camel_case}", name_of(state)));
        type_name.set_span(generated_at(signature.ident.span()));

        let mut types = TypeResolver {
            kind,
            state,
            request: Some(&type_name),
            has_reference: false,
            error: None,
        };
        let ParameterList { fields, arguments, later_reply } =
            parameters_of(signature, &mut types)?;
        if options.is_report && fields.len() != 1 {
            return refuse(
                &signature.ident,
                "a report has one parameter beside the context: `Finished<JOB>`",
            );
        }

        let (returned, is_fallible) = if options.has_typed_error {
            typed_reply_of(signature)?
        } else {
            reply_of(&signature.output, kind)
        };
        if later_reply.is_some()
            && !matches!(&returned, Type::Tuple(tuple) if tuple.elems.is_empty())
        {
            return refuse(
                &signature.output,
                "the `Responder` sends the reply: return nothing, or `Result<()>`",
            );
        }

        let guard = options.condition.zip(signature.receiver());
        let request = Self {
            method: signature.ident.clone(),
            visibility: item.vis.clone(),
            stored_name,
            reply: types.resolve(later_reply.unwrap_or(returned))?,
            has_reference: types.has_reference,
            type_name,
            type_attributes: select(&item.attrs, &TYPE_ATTRIBUTES),
            conditions: select(&item.attrs, &["cfg"]),
            deprecation: select(&item.attrs, &["deprecated"]).pop(),
            fields,
            arguments,
            guard: guard.map(|(condition, receiver)| RequestGuard {
                condition,
                receiver: receiver.self_token,
            }),
            is_fallible,
            has_typed_error: options.has_typed_error,
            is_private: options.is_private || options.is_report,
            is_read_only: takes_shared_self(signature),
            is_report: options.is_report,
            is_tuple: options.is_tuple || options.is_report,
        };
        request.check_names(kind, earlier)?;
        Ok(Some(request))
    }

    fn check_names(&self, kind: BlockKind, earlier: &[Self]) -> Result<()> {
        let Self { method, stored_name, .. } = self;
        let (handle, own_names) = match kind {
            BlockKind::Actor => ("ActorHandle", ACTOR_NAMES.as_slice()),
            BlockKind::Entity => ("EntityRef", ENTITY_NAMES.as_slice()),
        };
        if !self.is_private && TAKEN_NAMES.iter().chain(own_names).any(|name| method == name) {
            let text = format!(
                "`{handle}` has its own `{method}`: rename the method. `#[request(name = {stored_name:?})]` keeps the name of its request"
            );
            return refuse(method, &text);
        }

        // Two conditions may exclude each other. If they do not, `spawn_entities` fails.
        let coexists = |other: &&Self| self.conditions.is_empty() || other.conditions.is_empty();
        let namesake =
            earlier.iter().filter(coexists).find(|other| other.stored_name == *stored_name);
        if let Some(Self { method: other, .. }) = namesake {
            let used = if kind == BlockKind::Entity { "stored" } else { "sent" };
            let text = format!(
                "`{other}` is {used} as {stored_name:?} too: set another `#[request(name = \"NAME\")]`"
            );
            return refuse(method, &text);
        }
        Ok(())
    }
}

/// Removes the attributes that describe a request, a start or a stop, and allows a request that awaits nothing.
pub(crate) fn replace_attributes(item: &mut ImplItemFn) {
    item.attrs.retain(|attribute| !is_one_of(attribute, &HOOK_ATTRIBUTES));
    if item.sig.asyncness.is_none() && select(&item.attrs, &["request"]).is_empty() {
        return;
    }

    item.attrs.retain(|attribute| {
        !is_one_of(attribute, &["request"]) && !is_one_of(attribute, &TYPE_ATTRIBUTES)
    });
    item.attrs.push(parse_quote!(#[allow(clippy::unused_async, clippy::unused_async_trait_impl, reason = "a request is async")]));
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

pub(crate) fn refuse<T>(tokens: impl ToTokens, text: &str) -> Result<T> {
    Err(Error::new_spanned(tokens, text))
}

fn is_one_of(attribute: &Attribute, names: &[&str]) -> bool {
    names.iter().any(|name| attribute.path().is_ident(name))
}

pub(crate) fn select(attributes: &[Attribute], names: &[&str]) -> Vec<Attribute> {
    attributes.iter().filter(|attribute| is_one_of(attribute, names)).cloned().collect()
}

/// Returns the last segment of a type that has this name.
pub(crate) fn segment_named<'a>(ty: &'a Type, name: &str) -> Option<&'a PathSegment> {
    let Type::Path(ty) = ungrouped(ty) else { return None };
    ty.path.segments.last().filter(|last| last.ident == name)
}

/// Reference through which a method takes `self`.
#[derive(PartialEq, Eq)]
enum SelfBorrow {
    Shared,
    Mutable,
}

/// Reads both `&self` and `self: &Self`.
fn self_borrow(signature: &Signature) -> Option<SelfBorrow> {
    let mutability = match &signature.receiver()?.kind {
        ReceiverKind::Reference(_, _, mutability) => mutability,
        ReceiverKind::Typed(_, ty) if let Type::Reference(to) = &**ty => &to.mutability,
        _ => return None,
    };
    Some(if mutability.is_some() { SelfBorrow::Mutable } else { SelfBorrow::Shared })
}

fn takes_shared_self(signature: &Signature) -> bool {
    self_borrow(signature) == Some(SelfBorrow::Shared)
}

pub(crate) fn is_unsafe(signature: &Signature) -> bool {
    matches!(signature.safety, Safety::Unsafe(_))
}

fn check_signature(signature: &Signature, kind: BlockKind) -> Result<()> {
    let text = if signature.asyncness.is_none() {
        "a request is an `async fn`"
    } else if is_unsafe(signature) {
        "a request cannot be `unsafe`"
    } else if signature.receiver().is_none() && kind == BlockKind::Actor {
        "a request takes `&mut self` or `&self`: mark the function that creates the state with `#[start]`, and put other async functions into another `impl` block"
    } else if !borrows_self(signature) {
        "a request takes `&mut self` or `&self`: put other async functions into another `impl` block"
    } else if signature.generics.params.is_empty() {
        return Ok(());
    } else if kind == BlockKind::Actor {
        "the method of a request cannot be generic: name the type, or take a `Box<dyn Trait + Send>`"
    } else {
        "the method of a request cannot be generic: implement `Request` for a generic type"
    };
    refuse(&signature.ident, text)
}

pub(crate) fn borrows_self(signature: &Signature) -> bool {
    self_borrow(signature).is_some()
}

/// Reads the parameters of an actor's start or stop.
pub(crate) fn hook_parameters(signature: &Signature, state: &Path) -> Result<ParameterList> {
    parameters_of(
        signature,
        &mut TypeResolver {
            kind: BlockKind::Actor,
            state,
            request: None,
            has_reference: false,
            error: None,
        },
    )
}

fn parameters_of(signature: &Signature, types: &mut TypeResolver<'_>) -> Result<ParameterList> {
    let mut list = ParameterList::default();
    for parameter in &signature.inputs {
        let FnArg::Typed(parameter) = parameter else { continue };
        if let Some(condition) = select(&parameter.attrs, &["cfg"]).pop() {
            return refuse(condition, "put `#[cfg]` on the method, and not on a parameter");
        }

        let responder =
            segment_named(&parameter.ty, "Responder").filter(|_| types.kind == BlockKind::Actor);
        let argument = if is_context(&parameter.ty, types.kind)? {
            MethodArgument::Context
        } else if let Some(reply) = responder.and_then(|responder| type_argument(responder, 0)) {
            list.later_reply = Some(reply.clone());
            MethodArgument::Responder
        } else {
            list.fields.push(field_of(parameter, types)?);
            MethodArgument::Field(list.fields.len() - 1)
        };

        if list.arguments.contains(&argument) {
            return refuse(parameter, "a request takes its context, and its responder, only once");
        }
        list.arguments.push(argument);
    }
    Ok(list)
}

/// Returns true if a parameter of this type gets the context.
fn is_context(ty: &Type, kind: BlockKind) -> Result<bool> {
    let (referent, reference) = match ungrouped(ty) {
        Type::Reference(to) => (&*to.elem, Some(to)),
        ty => (ty, None),
    };
    if ["ActorContext", "EntityContext"].iter().all(|name| segment_named(referent, name).is_none())
    {
        return Ok(false);
    }

    let name = kind.context_name();
    let reason = match reference {
        _ if segment_named(referent, name).is_none() => "the context is of the other kind",
        None => "the context is borrowed",
        Some(to) if to.mutability.is_some() && kind == BlockKind::Actor => "the context is shared",
        Some(_) => return Ok(true),
    };
    refuse(ty, &format!("{reason}: write `&{name}<Self>`"))
}

fn type_argument(segment: &PathSegment, index: usize) -> Option<&Type> {
    let PathArguments::AngleBracketed(arguments) = &segment.arguments else { return None };
    match arguments.args.iter().nth(index)? {
        GenericArgument::Type(ty) => Some(ty),
        _ => None,
    }
}

fn field_of(parameter: &PatType, types: &mut TypeResolver<'_>) -> Result<RequestField> {
    let Pat::Ident(pattern) = &*parameter.pat else {
        return refuse(
            &parameter.pat,
            "a parameter becomes a field with its name: write `name: Type`",
        );
    };

    let mut name = field_name(&pattern.ident);
    name.set_span(generated_at(pattern.ident.span()));

    let mut attributes = parameter.attrs.clone();
    attributes.retain(|attribute| !is_one_of(attribute, &PARAMETER_ATTRIBUTES));
    Ok(RequestField {
        attributes,
        name,
        parameter: pattern.ident.clone(),
        ty: types.resolve((*parameter.ty).clone())?,
    })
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

/// Returns the type of the reply, and true if the method returns it in a `Result` whose error is a failure.
fn reply_of(output: &ReturnType, kind: BlockKind) -> (Type, bool) {
    let ReturnType::Type(_, ty) = output else { return (parse_quote!(()), false) };
    let Some(result) = segment_named(ty, "Result") else { return ((**ty).clone(), false) };

    // The caller of an actor gets an error whose type the method names, unless that type says nothing about the error.
    let is_for_caller = type_argument(result, 1).is_some_and(|error| !is_any_error(error));
    if kind == BlockKind::Actor && is_for_caller {
        return ((**ty).clone(), false);
    }
    (type_argument(result, 0).cloned().unwrap_or_else(|| parse_quote!(())), true)
}

/// As [`reply_of`], for a method with a typed error. Of two nested results, the outer one has the failures.
fn typed_reply_of(signature: &Signature) -> Result<(Type, bool)> {
    if let ReturnType::Type(_, ty) = &signature.output
        && let Some(result) = segment_named(ty, "Result")
        && let Some(value) = type_argument(result, 0)
    {
        if segment_named(value, "Result").is_some() {
            return Ok((value.clone(), true));
        }
        if type_argument(result, 1).is_some() {
            return Ok(((**ty).clone(), false));
        }
    }
    refuse(
        &signature.ident,
        "with `typed_error`, name the error: return `Result<T, E>`, or `Result<Result<T, E>>` if the method can also fail",
    )
}

/// Returns true for `Box<dyn Error>`, and for ractor's name of it.
fn is_any_error(ty: &Type) -> bool {
    let boxed = segment_named(ty, "Box").and_then(|boxed| type_argument(boxed, 0));
    matches!(boxed, Some(Type::TraitObject(_))) || segment_named(ty, "ActorProcessingErr").is_some()
}

/// Visitor that makes a type of a signature valid outside of its `impl` block.
struct TypeResolver<'a> {
    kind: BlockKind,
    state: &'a Path,
    request: Option<&'a Ident>,
    has_reference: bool,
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
        let is_actor = self.kind == BlockKind::Actor;
        let text = match ty {
            Type::Reference(to)
                if is_actor && to.lifetime.as_ref().is_some_and(|it| it.ident == "static") =>
            {
                self.has_reference = true;
                return visit_mut::visit_type_mut(self, ty);
            }
            Type::Reference(_) if is_actor => {
                "the actor runs in a task of its own, and cannot borrow: use an owned type, such as `String` for `&str`"
            }
            Type::Reference(_) => {
                "requests and replies are sent to other nodes: use an owned type, such as `String` for `&str`"
            }
            Type::ImplTrait(_) if is_actor => {
                "requests and replies wait in a queue: name the type, or use a `Box<dyn Trait + Send>`"
            }
            Type::ImplTrait(_) => "requests and replies are decoded: name the type",
            // The parameters of a function may borrow.
            Type::FnPtr(_) | Type::TraitObject(_) if is_actor => {
                return SelfResolver(self.state).visit_type_mut(ty);
            }
            Type::Path(named)
                if self.request.is_some_and(|request| named.path.is_ident(request)) =>
            {
                "the request's type would have this name too: give the method `#[request(type = AnotherName)]`"
            }
            _ => return visit_mut::visit_type_mut(self, ty),
        };
        self.error = Some(Error::new_spanned(ty, text));
    }

    fn visit_path_mut(&mut self, path: &mut Path) {
        visit_mut::visit_path_mut(self, path);
        resolve_self(path, self.state);
    }
}

/// Visitor that only replaces `Self`.
struct SelfResolver<'a>(&'a Path);

impl VisitMut for SelfResolver<'_> {
    fn visit_path_mut(&mut self, path: &mut Path) {
        visit_mut::visit_path_mut(self, path);
        resolve_self(path, self.0);
    }
}

fn resolve_self(path: &mut Path, state: &Path) {
    if path.segments.first().is_some_and(|first| first.ident == "Self") {
        let written = std::mem::replace(path, state.clone());
        path.segments.extend(written.segments.into_iter().skip(1));
    }
}
