//! Node ids with their addresses.

#[doc(hidden)]
pub use macula_infra::contact::ADDRESSES_MAX;
#[doc(inline)]
pub use macula_infra::contact::Contact;
