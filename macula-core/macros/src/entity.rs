//! Code that `#[entity]` adds to an `impl` block.

use proc_macro2::TokenStream;
use quote::{format_ident, quote, quote_spanned};
use syn::Path;
use syn::ext::IdentExt as _;

use crate::method::{RequestMethod, name_of};
use crate::options::{BlockKind, BlockOptions, VersionChain};
use crate::request::{call_method, located_at, method_arguments, request_type};

/// Writes the traits of a kind and of its requests, the list of the requests, and the calls.
pub(crate) fn kind(
    options: &BlockOptions,
    state: &Path,
    requests: &[RequestMethod],
) -> TokenStream {
    let BlockOptions { kind, library, versions, has_pure_reads } = options;
    let module = quote!(#library::entity);
    let versions = versions.as_ref().map(|versions| state_versions(&module, versions));
    let types =
        requests.iter().map(|request| request_type(BlockKind::Entity, &module, state, request));
    let handlers = requests.iter().map(|request| handler(library, state, request));
    let reports = requests.iter().filter_map(|request| report(library, state, request));
    let entries = requests.iter().map(|RequestMethod { conditions, type_name, .. }| {
        quote!(#(#conditions)* let entities = entities.on::<#type_name>();)
    });

    // A call of the program with the name `follow` takes the place of the generated one.
    let public = || requests.iter().filter(|request| !request.is_private);
    let calls = public().map(|request| call(&module, request));
    let is_follow_free = public().all(|request| request.method.unraw() != "follow");
    let follow = is_follow_free.then_some(quote! {
        /// Follows the entity with a request that only reads: see `EntityRef::follow`.
        pub fn follow<__R: #module::Request<#state>>(&self, request: &__R) -> #module::EntityFollower<__R::Reply> {
            #module::EntityRef::follow(self.__entity(), request)
        }
    });

    let calls_name = format_ident!("CallsTo{}", name_of(state));
    quote! {
        #(#types)*
        #(#handlers)*
        #(#reports)*

        impl #module::Entity for #state {
            const KIND: &'static str = #kind;
            const HAS_PURE_READS: bool = #has_pure_reads;
            #versions
        }

        impl #state {
            /// Returns the kind with all requests of its `impl` block, for `Node::spawn_entities`.
            pub fn entities() -> #module::Entities<Self> {
                let entities = #module::Entities::<Self>::new();
                #(#entries)*
                entities
            }
        }

        // A program cannot add methods to `EntityRef`, but it can to a trait object to which that dereferences. Unlike the
        // methods of a trait, these need no import, and each has its own visibility.
        const _: () = {
            pub trait #calls_name: ::core::marker::Sync {
                fn __entity(&self) -> &#module::EntityRef<#state>;
            }

            impl #calls_name for #module::EntityRef<#state> {
                fn __entity(&self) -> &Self {
                    self
                }
            }

            impl #module::generated::TypedCalls for #state {
                type Calls = dyn #calls_name;

                fn __calls(entity: &#module::EntityRef<Self>) -> &(dyn #calls_name + 'static) {
                    entity
                }
            }

            impl dyn #calls_name {
                #(#calls)*
                #follow
            }
        };
    }
}

/// Writes the method that lists the versions of the state.
fn state_versions(module: &TokenStream, versions: &VersionChain) -> TokenStream {
    let VersionChain { oldest, earlier, stores_previous } = versions;
    let last_step = if *stores_previous { quote!(then_storing_previous) } else { quote!(then) };
    let chain = match earlier.split_first() {
        Some((first, rest)) => {
            quote!(#module::StateVersions::<#first>::new(#oldest) #(.then::<#rest>())* .#last_step::<Self>())
        }
        None => quote!(#module::StateVersions::new(#oldest)),
    };
    quote! {
        fn state_versions() -> #module::StateVersions<Self> {
            #chain
        }
    }
}

fn report(library: &Path, state: &Path, request: &RequestMethod) -> Option<TokenStream> {
    if !request.is_report {
        return None;
    }

    let RequestMethod { stored_name, type_name, conditions, .. } = request;
    let finished = &request.fields.first()?.ty;
    Some(quote! {
        #(#conditions)*
        impl #library::job::JobReport<#state, #finished> for #type_name {
            const NAME: &'static str = #stored_name;
        }
    })
}

fn handler(library: &Path, state: &Path, request: &RequestMethod) -> TokenStream {
    let RequestMethod { method, stored_name, type_name, conditions, reply, is_private, .. } =
        request;
    let library = located_at(request, library);
    let span = type_name.span();
    let is_read_only = request.is_read_only;

    let arguments = method_arguments(request, &quote!(self));
    let result = if request.is_fallible {
        quote_spanned!(span=> #library::entity::generated::convert_error)
    } else {
        quote!(::core::result::Result::Ok)
    };
    let allowance = request.deprecation.as_ref().map(|_| quote!(#[allow(deprecated)]));
    let typed_error = request.has_typed_error.then(|| {
        quote_spanned! {span=>
            fn typed_error(reply: &#reply) -> ::core::option::Option<&dyn ::core::fmt::Debug> {
                #library::entity::generated::error_in(reply)
            }
        }
    });

    quote_spanned! {span=>
        #(#conditions)*
        impl #library::entity::Request<#state> for #type_name {
            type Reply = #reply;

            const IS_PRIVATE: bool = #is_private;
            const IS_READ_ONLY: bool = #is_read_only;

            fn name() -> &'static str {
                #stored_name
            }

            #typed_error

            #allowance
            async fn handle(
                self,
                state: &mut #state,
                _cx: &mut #library::entity::EntityContext<#state>,
            ) -> #library::Result<#reply> {
                #result(<#state>::#method(state, #(#arguments),*).await)
            }
        }
    }
}

fn call(module: &TokenStream, request: &RequestMethod) -> TokenStream {
    let RequestMethod { reply, type_name, .. } = request;
    let span = type_name.span();
    let output = quote_spanned!(span=> #module::EntityCall<#reply>);
    call_method(request, &output, |value| quote_spanned!(span=> self.__entity().call(&#value)))
}
