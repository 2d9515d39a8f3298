//! The start and the stop of an actor, read from the signatures of their functions.

use syn::{Attribute, Ident, ImplItemFn, Path, Result, ReturnType, Visibility};

use crate::method::{
    MethodArgument, RequestField, borrows_self, hook_parameters, is_unsafe, refuse, segment_named,
    select,
};

/// Function with `#[start]` or `#[stop]`.
pub(crate) struct HookFunction {
    pub(crate) name: Ident,
    pub(crate) visibility: Visibility,
    pub(crate) fields: Vec<RequestField>,
    pub(crate) arguments: Vec<MethodArgument>,
    pub(crate) is_async: bool,
    pub(crate) is_fallible: bool,
}

/// The functions of an actor that are no requests.
#[derive(Default)]
pub(crate) struct ActorHooks {
    pub(crate) start: Option<HookFunction>,
    pub(crate) stop: Option<HookFunction>,
    /// True if the block has a start, even one with a mistake.
    pub(crate) declares_start: bool,
}

impl ActorHooks {
    /// Reads a function with the attribute of a hook.
    pub(crate) fn add(
        &mut self,
        item: &ImplItemFn,
        attribute: &Attribute,
        state: &Path,
    ) -> Result<()> {
        let is_start = attribute.path().is_ident("start");
        self.declares_start |= is_start;
        if attribute.meta.require_path_only().is_err() {
            return refuse(attribute, "the attribute takes no options");
        }
        if let Some(other) = select(&item.attrs, &["cfg", "request"]).pop() {
            return refuse(
                other,
                "a start or a stop is no request, and has no `#[cfg]`: remove this attribute",
            );
        }

        let signature = &item.sig;
        let parameters = hook_parameters(signature, state)?;
        let mistake = if !signature.generics.params.is_empty() || is_unsafe(signature) {
            Some("a start or a stop cannot be generic or `unsafe`")
        } else if parameters.later_reply.is_some() {
            Some("a start or a stop has no caller: remove the `Responder`")
        } else if is_start
            && (signature.receiver().is_some() || matches!(signature.output, ReturnType::Default))
        {
            Some(
                "a start creates the state: write `async fn start(…) -> Result<Self>`, without `self`",
            )
        } else if !is_start && (!borrows_self(signature) || !parameters.fields.is_empty()) {
            Some("a stop takes only `&mut self`, and perhaps `&ActorContext<Self>`")
        } else {
            None
        };
        if let Some(text) = mistake {
            return refuse(&signature.ident, text);
        }

        let hook = HookFunction {
            name: signature.ident.clone(),
            visibility: item.vis.clone(),
            fields: parameters.fields,
            arguments: parameters.arguments,
            is_async: signature.asyncness.is_some(),
            is_fallible: matches!(&signature.output, ReturnType::Type(_, ty) if segment_named(ty, "Result").is_some()),
        };
        let slot = if is_start { &mut self.start } else { &mut self.stop };
        if let Some(HookFunction { name: first, .. }) = slot {
            return refuse(
                attribute,
                &format!(
                    "`{first}` has this attribute already: an actor has one start and one stop"
                ),
            );
        }
        *slot = Some(hook);
        Ok(())
    }
}
