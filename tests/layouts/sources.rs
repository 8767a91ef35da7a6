//! Finds the encoded types and their versions in source files.

use std::collections::BTreeMap;

use quote::ToTokens;
use syn::{
    Attribute, Expr, Ident, ImplItem, Item, ItemImpl, ItemMacro, Token, Type, UseTree,
    parse::ParseStream,
    parse_quote,
    visit::{self, Visit},
};

/// In these places, types that serde writes and reads are stored, or sent to other nodes, as JSON.
const JSON_PLACES: [&str; 4] = ["src/node/", "src/backup/", "src/server/", "src/audit/"];

/// What one source file declares.
#[derive(Default)]
pub struct File {
    pub path: String,
    pub types: BTreeMap<String, Definition>,
    /// The implementations of `Record`, by the name of their type.
    pub records: BTreeMap<String, Record>,
    pub constants: BTreeMap<String, String>,
    /// The path of each imported name.
    pub imports: BTreeMap<String, Vec<String>>,
}

pub enum Definition {
    /// A struct or an enum with a derived encoding.
    Derived {
        item: Box<Item>,
        is_json: bool,
    },
    Alias(Box<Type>),
    /// A hand-written encoder, with the checksum of its code.
    Code(u32),
}

pub enum Record {
    /// The oldest version, with the list of its added fields.
    Oldest {
        kind: String,
        version: u32,
        added: String,
    },
    Later {
        previous: String,
        feature_level: String,
        added: String,
    },
}

/// Returns tokens as text, without spaces.
pub fn text(tokens: &impl ToTokens) -> String {
    tokens.to_token_stream().to_string().replace(' ', "")
}

impl File {
    pub fn parse(path: &str, source: &str) -> Self {
        let mut file = Self { path: path.to_owned(), ..Self::default() };
        file.visit_file(&syn::parse_file(source).unwrap_or_else(|error| panic!("{path}: {error}")));
        file
    }

    fn add_type(&mut self, name: &Ident, attributes: &[Attribute], item: &Item) {
        let has = |kind: &str, word: &str| {
            attributes.iter().any(|it| it.path().is_ident(kind) && text(it).contains(word))
        };
        let is_binary = has("derive", "Encode") || has("derive", "Decode") || has("repr", "u8");
        let is_json = has("derive", "Serialize")
            && has("derive", "Deserialize")
            && JSON_PLACES.iter().any(|place| self.path.starts_with(place));
        if is_binary || is_json {
            self.types
                .insert(name.to_string(), Definition::Derived { item: Box::new(item.clone()), is_json });
        }
    }

    fn add_code(&mut self, name: String, code: &impl ToTokens) {
        // Formatting adds and removes commas.
        self.types.insert(name, Definition::Code(crc32fast::hash(text(code).replace(',', "").as_bytes())));
    }

    /// Adds a function that writes a message of the cluster port by hand.
    fn add_function(&mut self, owner: &str, name: &Ident, code: &syn::Block) {
        let is_encoder = ["encode", "put_"].iter().any(|start| name.to_string().starts_with(start));
        if self.path.starts_with("raft/") && is_encoder {
            self.add_code(format!("{owner}{name}()"), code);
        }
    }

    fn add_impl(&mut self, block: &ItemImpl) {
        let name = text(&block.self_ty);
        let implemented =
            block.trait_.as_ref().map(|(_, path, _)| path.segments.last().unwrap().ident.to_string());
        let mut members = BTreeMap::new();
        for item in &block.items {
            match item {
                ImplItem::Fn(function) if implemented.as_deref() == Some("Encode") => {
                    self.add_code(name.clone(), &function.block)
                }
                ImplItem::Fn(function) => {
                    self.add_function(&format!("{name}::"), &function.sig.ident, &function.block);
                    members.insert(function.sig.ident.to_string(), text(&function.block));
                }
                ImplItem::Type(member) => _ = members.insert(member.ident.to_string(), text(&member.ty)),
                ImplItem::Const(member) => _ = members.insert(member.ident.to_string(), text(&member.expr)),
                _ => {}
            }
        }
        if implemented.as_deref() == Some("Record") {
            let [previous, feature_level, added] = ["Previous", "FEATURE_LEVEL", "level_of_added_fields"]
                .map(|name| members.remove(name).unwrap_or_default());
            self.records.insert(name, Record::Later { previous, feature_level, added });
        }
    }

    fn add_macro(&mut self, call: &ItemMacro) {
        let name = &call.mac.path.segments.last().unwrap().ident;
        if name == "settings" {
            self.visit_item(&call.mac.parse_body_with(stored_settings).expect(&self.path));
        } else if name == "record" {
            let arguments = text(&call.mac.tokens);
            let (arguments, added) = arguments.split_once(",added").unwrap_or((&arguments, ""));
            let mut arguments = arguments.split(',');
            let name = arguments.next().unwrap().to_owned();
            let kind = arguments.next().unwrap_or("ENGINE").to_owned();
            let version = arguments.next().map_or(1, |number| number.parse().unwrap());
            self.records.insert(name, Record::Oldest { kind, version, added: added.to_owned() });
        }
    }

    fn add_imports(&mut self, tree: &UseTree, above: &[String]) {
        let path = |name: &Ident| [above, &[name.to_string()]].concat();
        match tree {
            UseTree::Path(module) => self.add_imports(&module.tree, &path(&module.ident)),
            UseTree::Group(group) => group.items.iter().for_each(|tree| self.add_imports(tree, above)),
            UseTree::Name(used) if used.ident == "self" => {
                _ = self.imports.insert(above[above.len() - 1].clone(), above.to_vec())
            }
            UseTree::Name(used) => _ = self.imports.insert(used.ident.to_string(), path(&used.ident)),
            UseTree::Rename(used) => _ = self.imports.insert(used.rename.to_string(), path(&used.ident)),
            UseTree::Glob(_) => {}
        }
    }
}

impl Visit<'_> for File {
    fn visit_item(&mut self, item: &Item) {
        match item {
            Item::Mod(module) if module.attrs.iter().any(|it| text(it) == "#[cfg(test)]") => return,
            Item::Struct(it) => self.add_type(&it.ident, &it.attrs, item),
            Item::Enum(it) => self.add_type(&it.ident, &it.attrs, item),
            Item::Type(it) => _ = self.types.insert(it.ident.to_string(), Definition::Alias(it.ty.clone())),
            Item::Const(it) => _ = self.constants.insert(it.ident.to_string(), text(&it.expr)),
            Item::Fn(it) => self.add_function("", &it.sig.ident, &it.block),
            Item::Impl(block) => self.add_impl(block),
            Item::Macro(call) => self.add_macro(call),
            Item::Use(it) => self.add_imports(&it.tree, &[]),
            _ => {}
        }
        visit::visit_item(self, item);
    }
}

/// Parses the input of the macro `settings!`, and returns the struct that it stores.
fn stored_settings(input: ParseStream<'_>) -> syn::Result<Item> {
    input.call(Attribute::parse_outer)?;
    let (_, _, name, _, _): (Token![pub], Token![struct], Ident, Ident, Ident) =
        (input.parse()?, input.parse()?, input.parse()?, input.parse()?, input.parse()?);
    let body;
    syn::braced!(body in input);
    let mut fields = Vec::new();
    while !body.is_empty() {
        body.call(Attribute::parse_outer)?;
        let is_only_sent = !body.peek2(Token![:]) && body.parse::<Ident>()? == "sent";
        let field = syn::Field::parse_named(&body)?;
        // The default, and the expression for a response.
        while body.parse::<Option<Token![=>]>>()?.is_some() || body.parse::<Option<Token![=]>>()?.is_some() {
            body.parse::<Expr>()?;
        }
        body.parse::<Token![,]>()?;
        if !is_only_sent {
            fields.push(field);
        }
    }
    Ok(parse_quote! { #[derive(Encode)] struct #name { #(#fields),* } })
}
