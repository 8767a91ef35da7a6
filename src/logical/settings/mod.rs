//! The macro `settings!`, with which a role or a configuration declares each field once.

#[cfg(test)]
mod tests;

use serde::Serialize;
use serde_json::{Map, Value, json};

/// Declares a stored record and the fields of the request that writes it.
///
/// `pub struct Role from RoleFields { .. }` creates:
/// - `Role`, with `Default`, `Encode` and `Decode`. The order of the fields is the stored format.
/// - `RoleFields`, for a handler. Each field is an `Option`, and its doc comment is its help text.
/// - `Role::merge`, which takes over the fields that a client has sent, also empty ones.
/// - `Role::to_json`, which returns the fields for the response to a read.
///
/// | declaration | stored | sent | merged | shown |
/// |---|---|---|---|---|
/// | `name: Type` | yes | yes | yes | yes |
/// | `hidden name: Type` | yes | yes | yes | |
/// | `null_until_sent name: Type` | yes | yes | yes | as `null` until a client has sent it |
/// | `stored name: Type` | yes | | | |
/// | `sent name: Type` | | yes | | |
///
/// - `= value` after the type is the default. Otherwise it is that of the type.
/// - `=> |role| Some(value)` after a plain or `sent` field says what is shown. `None` omits the field.
/// - A secret compiles only as `hidden`, `stored` or `sent`, because it does not implement `Serialize`.
/// - `null_until_sent` is for Vault's lists. The record must have a field `token: TokenParams`,
///   which remembers the sent names.
macro_rules! settings {
    ($(#[$attribute:meta])* pub struct $record:ident from $request:ident { $($fields:tt)* }) => {
        settings!(@sort [$(#[$attribute])* $record $request] [] [] [] [] $($fields)*);
    };

    // Each of these rules adds the next field to some of the lists: stored, sent, merged, shown.
    (@sort $head:tt [$($stored:tt)*] $sent:tt $merged:tt $shown:tt
        $(#[doc = $help:literal])* stored $name:ident: $type:ty $(= $default:expr)?, $($rest:tt)*
    ) => {
        settings!(@sort $head [$($stored)* ($($help)*; $name: $type $(= $default)?)]
            $sent $merged $shown $($rest)*);
    };
    (@sort $head:tt $stored:tt [$($sent:tt)*] $merged:tt [$($shown:tt)*]
        $(#[doc = $help:literal])+ sent $name:ident: $type:ty
        $(=> |$this:pat_param| $value:expr)?, $($rest:tt)*
    ) => {
        settings!(@sort $head $stored [$($sent)* ($($help)+; $name: $type)]
            $merged [$($shown)* $(($name |$this| $value))?] $($rest)*);
    };
    (@sort $head:tt [$($stored:tt)*] [$($sent:tt)*] [$($merged:tt)*] $shown:tt
        $(#[doc = $help:literal])+ hidden $name:ident: $type:ty $(= $default:expr)?, $($rest:tt)*
    ) => {
        settings!(@sort $head [$($stored)* ($($help)+; $name: $type $(= $default)?)]
            [$($sent)* ($($help)+; $name: $type)] [$($merged)* ($name)] $shown $($rest)*);
    };
    (@sort $head:tt [$($stored:tt)*] [$($sent:tt)*] [$($merged:tt)*] [$($shown:tt)*]
        $(#[doc = $help:literal])+ null_until_sent $name:ident: $type:ty, $($rest:tt)*
    ) => {
        settings!(@sort $head [$($stored)* ($($help)+; $name: $type)]
            [$($sent)* ($($help)+; $name: $type)] [$($merged)* ($name token)]
            [$($shown)* ($name |role| {
                Some((!role.$name.is_empty() || role.token.is_used(stringify!($name))).then_some(&role.$name))
            })] $($rest)*);
    };
    (@sort $head:tt [$($stored:tt)*] [$($sent:tt)*] [$($merged:tt)*] [$($shown:tt)*]
        $(#[doc = $help:literal])+ $name:ident: $type:ty $(= $default:expr)?
        $(=> |$this:pat_param| $value:expr)?, $($rest:tt)*
    ) => {
        settings!(@sort $head [$($stored)* ($($help)+; $name: $type $(= $default)?)]
            [$($sent)* ($($help)+; $name: $type)] [$($merged)* ($name)]
            [$($shown)* ($name $(|$this| $value)?)] $($rest)*);
    };

    // No field is left.
    (@sort [$(#[$attribute:meta])* $record:ident $request:ident]
        [$(($($doc:literal)*; $stored:ident: $stored_type:ty $(= $default:expr)?))*]
        [$(($($help:literal)+; $sent:ident: $sent_type:ty))*]
        [$(($merged:ident $($token:ident)?))*]
        [$(($shown:ident $(|$this:pat_param| $value:expr)?))*]
    ) => {
        $(#[$attribute])*
        #[derive(bincode::Encode, bincode::Decode)]
        pub struct $record {
            $($(#[doc = $doc])* pub $stored: $stored_type,)*
        }

        #[derive(serde::Deserialize, schemars::JsonSchema)]
        pub struct $request {
            $($(#[doc = $help])+ pub $sent: Option<$sent_type>,)*
        }

        impl Default for $record {
            fn default() -> Self {
                Self { $($stored: settings!(@first $($default,)? Default::default()),)* }
            }
        }

        impl $record {
            /// Moves the values that a client has sent into the record. Leaves the `sent` fields.
            pub fn merge(&mut self, fields: &mut $request) {
                $(if let Some(value) = fields.$merged.take() {
                    self.$merged = value;
                    $(self.$token.mark_used(stringify!($merged));)?
                })*
            }

            /// Returns the fields that a read shows.
            pub fn to_json(&self) -> serde_json::Map<String, serde_json::Value> {
                let mut data = serde_json::Map::new();
                $($crate::logical::settings::show(
                    &mut data,
                    stringify!($shown),
                    settings!(@first $({ let $this = self; $value },)? Some(&self.$shown)),
                );)*
                data
            }
        }
    };
    (@first $first:expr $(, $other:expr)?) => {
        $first
    };
}
pub(crate) use settings;

/// Adds a field to a response, if it has a value. Only `settings!` calls it.
pub fn show(data: &mut Map<String, Value>, name: &str, value: Option<impl Serialize>) {
    if let Some(value) = value {
        data.insert(name.to_owned(), json!(value));
    }
}
