//! Reads the documents of the API (`keystead_client::documents`) from responses, and prints them.

use keystead_client::documents;
use serde::{Deserialize, Deserializer, de};
use serde_json::Value;

use super::{Document, Envelope, Error, Format, Invocation, Outcome, output};

/// Returns the field `data` of a response. It is empty if there is none.
pub fn data_of(response: Option<Envelope>) -> Value {
    response.and_then(|secret| secret.data).unwrap_or_default().into()
}

/// Reads a document that a server has sent. Most fields may be missing.
pub fn read<'a, T: Deserialize<'a>>(sent: &'a Value) -> Outcome<T> {
    documents::parse(sent)
        .map_err(|error| Error::new(format!("Error parsing the response: {error}")).with_code(2))
}

/// Prints a document as the text of `table`. Other formats have the fields of `T`, in its order.
pub fn print<'a, T: Deserialize<'a>>(
    invocation: &mut Invocation<'_, '_>,
    sent: &'a Value,
    table: impl FnOnce(T) -> String,
) -> Outcome {
    let (ui, format) = invocation.printer();
    if format != Format::Table {
        let fields = field_names::<T>().iter().map(|name| (*name, sent[name].clone()));
        return output::print(ui, format, Document::object(fields));
    }
    ui.output(&table(read(sent)?));
    Ok(())
}

/// Returns the names that the fields of a struct have in JSON, in their order.
pub fn field_names<'a, T: Deserialize<'a>>() -> &'static [&'static str] {
    let mut names = FieldNames(&[]);
    // `FieldNames` records the names, and then always returns an error.
    drop(T::deserialize(&mut names));
    names.0
}

/// A deserializer that only notes which fields a struct asks for.
struct FieldNames(&'static [&'static str]);

impl<'de> Deserializer<'de> for &mut FieldNames {
    type Error = de::value::Error;

    fn deserialize_any<V: de::Visitor<'de>>(self, _: V) -> Result<V::Value, Self::Error> {
        Err(de::Error::custom("no value"))
    }

    fn deserialize_struct<V: de::Visitor<'de>>(
        self,
        _: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Self::Error> {
        self.0 = fields;
        self.deserialize_any(visitor)
    }

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str string bytes byte_buf option unit unit_struct
        newtype_struct seq tuple tuple_struct map enum identifier ignored_any
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_of_a_rekey_have_the_order_of_vault() {
        assert_eq!(
            field_names::<documents::RekeyStatus>().join(" "),
            "nonce started t n progress required pgp_fingerprints backup verification_required verification_nonce"
        );
    }
}
