//! Describes each format with all types that it contains. Names of types are left out, because they are not stored.

use std::collections::{BTreeMap, BTreeSet};

use syn::{Attribute, Fields, GenericArgument, Item, PathArguments, Type};

use crate::sources::{Definition, File, Record, text};

/// The lines of each format, by its title: `FILE NAME, VERSION`.
pub type Layouts = BTreeMap<String, Vec<String>>;

/// Returns the layouts of all records, and of the encoded types that no other type contains.
pub fn layouts(files: &[File]) -> Layouts {
    let mut printer = Printer { files, open: Vec::new(), contained: BTreeSet::new() };
    let mut layouts = Layouts::new();
    for file in files {
        for (name, record) in &file.records {
            let (version, header) = printer.version(file, record);
            let (home, own_name) = printer
                .find_type(file, std::slice::from_ref(name))
                .unwrap_or_else(|| panic!("{name} is not encoded"));
            let lines = printer.lines(home, &own_name);
            check_added_fields(name, &lines, record);
            printer.contained.insert((&home.path, own_name));
            let name = name.strip_suffix(&format!("V{version}")).unwrap_or(name);
            layouts
                .insert(format!("{} {name}, version {version}", file.path), [vec![header], lines].concat());
        }
    }
    let mut others = Vec::new();
    for file in files {
        for (name, _) in
            file.types.iter().filter(|(_, definition)| !matches!(definition, Definition::Alias(_)))
        {
            others.push((file, name, printer.lines(file, name)));
        }
    }
    for (file, name, lines) in others {
        if !printer.contained.contains(&(file.path.as_str(), name.clone())) {
            let number = file.constants.get("FORMAT").or(file.constants.get("VERSION"));
            let version = number.map_or("no version".to_owned(), |number| format!("format {number}"));
            layouts.insert(format!("{} {name}, {version}", file.path), lines);
        }
    }
    layouts
}

/// Whether a line is a field of the type `Added`.
pub fn is_added(line: &str) -> bool {
    line.split_once(": ").is_some_and(|(_, layout)| layout.starts_with("Added<"))
}

fn check_added_fields(name: &str, lines: &[String], record: &Record) {
    let (Record::Oldest { added, .. } | Record::Later { added, .. }) = record;
    for (line, number) in lines.iter().skip_while(|line| !is_added(line)).zip(1..) {
        assert!(is_added(line), "{name}: added fields must be the last ones");
        let own_number = line.strip_suffix('>').and_then(|line| line.rsplit_once(", ")?.1.parse().ok());
        assert_eq!(own_number.unwrap_or(1), number, "{name}: added fields must count from 1");
        let field = line.split(':').next().unwrap();
        assert!(
            added.contains(field),
            "{name}: name the feature level of {field}, as in `added {{ {field}: 6 }}`"
        );
    }
}

struct Printer<'a> {
    files: &'a [File],
    /// The types that are being described, to end a recursion.
    open: Vec<(&'a str, String)>,
    /// The types that are a part of another layout.
    contained: BTreeSet<(&'a str, String)>,
}

impl<'a> Printer<'a> {
    /// Returns the number of a record's version, and the first line of its layout.
    fn version(&self, file: &'a File, record: &Record) -> (u32, String) {
        match record {
            Record::Oldest { kind, version, .. } => (*version, format!("(kind {kind})")),
            Record::Later { previous, feature_level, .. } => {
                let (home, name) = self
                    .find(file, std::slice::from_ref(previous), |file, name| file.records.contains_key(name))
                    .unwrap();
                (self.version(home, &home.records[&name]).0 + 1, format!("(feature level {feature_level})"))
            }
        }
    }

    fn find_type(&self, from: &'a File, path: &[String]) -> Option<(&'a File, String)> {
        self.find(from, path, |file, name| file.types.contains_key(name))
    }

    /// Resolves a path. Of several declarations, it takes the one that fits the import best, and then the nearest.
    fn find(
        &self,
        from: &'a File,
        path: &[String],
        has: fn(&File, &str) -> bool,
    ) -> Option<(&'a File, String)> {
        let mut path = match from.imports.get(&path[0]) {
            Some(import) => [import, &path[1..]].concat(),
            None if path.len() == 1 => return has(from, &path[0]).then(|| (from, path[0].clone())),
            None => path.to_vec(),
        };
        let name = path.pop()?;
        if ["std", "serde_json"].contains(&path.first()?.as_str()) {
            return None;
        }
        let rank = |file: &File| {
            let is_named =
                |part: &&str| path.iter().any(|module| module.trim_start_matches("keystead_") == *part);
            let shared = file.path.split('/').zip(from.path.split('/')).take_while(|(a, b)| a == b);
            (file.path.split(['/', '.']).filter(is_named).count(), shared.count())
        };
        let candidates =
            Vec::from_iter(self.files.iter().filter(|file| file.path != from.path && has(file, &name)));
        let best = *candidates.iter().max_by_key(|file| rank(file))?;
        let equals = candidates.iter().filter(|file| rank(file) == rank(best)).count();
        assert_eq!(equals, 1, "{}: import {name} from the module that declares it", from.path);
        Some((best, name))
    }

    /// Returns one line for each field or variant of a type.
    fn lines(&mut self, file: &'a File, name: &str) -> Vec<String> {
        let (item, is_json) = match &file.types[name] {
            Definition::Alias(target) => return vec![self.layout(file, target)],
            Definition::Code(checksum) => return vec![format!("code {checksum:08x}")],
            Definition::Derived { item, is_json } => (&**item, *is_json),
        };
        self.open.push((&file.path, name.to_owned()));
        let (attributes, mut lines) = match item {
            Item::Struct(it) => (&it.attrs, self.fields(file, &it.fields, is_json)),
            Item::Enum(it) => {
                let variants = it.variants.iter().map(|variant| {
                    let fields = self.fields(file, &variant.fields, is_json).join(", ");
                    let fields = if fields.is_empty() { fields } else { format!("({fields})") };
                    let number =
                        variant.discriminant.as_ref().map(|(_, number)| format!(" = {}", text(number)));
                    format!(
                        "{}{}{fields}{}",
                        options(&variant.attrs, is_json),
                        variant.ident,
                        number.unwrap_or_default()
                    )
                });
                (&it.attrs, variants.collect())
            }
            _ => unreachable!("only structs and enums derive traits"),
        };
        self.open.pop();
        lines.extend(Some(options(attributes, is_json)).filter(|options| !options.is_empty()));
        lines
    }

    fn fields(&mut self, file: &'a File, fields: &Fields, is_json: bool) -> Vec<String> {
        let line = |field: &syn::Field| {
            let name = field.ident.as_ref().map(|name| format!("{name}: ")).unwrap_or_default();
            format!("{}{name}{}", options(&field.attrs, is_json), self.layout(file, &field.ty))
        };
        fields.iter().map(line).collect()
    }

    fn layout(&mut self, file: &'a File, of: &Type) -> String {
        match of {
            Type::Path(named) => self.layout_of_path(file, &named.path),
            Type::Reference(reference) => self.layout(file, &reference.elem),
            Type::Slice(slice) => format!("[{}]", self.layout(file, &slice.elem)),
            Type::Tuple(tuple) => {
                format!("({})", Vec::from_iter(tuple.elems.iter().map(|it| self.layout(file, it))).join(", "))
            }
            Type::Array(array) => {
                let constant =
                    self.find(file, &[text(&array.len)], |file, name| file.constants.contains_key(name));
                let length = constant.map_or(text(&array.len), |(home, name)| home.constants[&name].clone());
                format!("[{}; {length}]", self.layout(file, &array.elem))
            }
            other => text(other),
        }
    }

    fn layout_of_path(&mut self, file: &'a File, path: &syn::Path) -> String {
        let last = path.segments.last().unwrap();
        let mut layout = last.ident.to_string();
        if let Some((home, name)) =
            self.find_type(file, &Vec::from_iter(path.segments.iter().map(|it| it.ident.to_string())))
            && !matches!(home.types[&name], Definition::Code(_))
            && !self.open.contains(&(&home.path, name.clone()))
        {
            let lines = self.lines(home, &name);
            assert!(
                !lines.iter().any(|line| is_added(line)),
                "{name} has an added field, so no type can contain it"
            );
            layout = format!("{{ {} }}", lines.join(", "));
            self.contained.insert((&home.path, name));
        }
        let PathArguments::AngleBracketed(generics) = &last.arguments else { return layout };
        let arguments = generics.args.iter().map(|argument| match argument {
            GenericArgument::Type(it) => self.layout(file, it),
            other => text(other),
        });
        format!("{layout}<{}>", Vec::from_iter(arguments).join(", "))
    }
}

/// Returns the attributes that change an encoding.
fn options(attributes: &[Attribute], is_json: bool) -> String {
    let matters = |it: &&Attribute| {
        it.path().is_ident("bincode") || it.path().is_ident("cfg") || (is_json && it.path().is_ident("serde"))
    };
    attributes.iter().filter(matters).map(text).collect()
}
