//! The messages, enums and methods of the etcd API, from its descriptors. Pure.

use std::collections::BTreeMap;

use prost::Message as _;
use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{
    DescriptorProto, EnumDescriptorProto, FieldDescriptorProto, FileDescriptorSet, ServiceDescriptorProto,
};

/// The API. As in the descriptors, the names of messages and enums begin with a dot and the package.
#[derive(Debug, Default)]
pub(super) struct Schema {
    messages: BTreeMap<String, Vec<Field>>,
    enums: BTreeMap<String, Vec<(String, i32)>>,
    /// By the paths of gRPC calls.
    methods: BTreeMap<String, MethodMessages>,
}

#[derive(Debug)]
pub(super) struct MethodMessages {
    pub(super) request: String,
    pub(super) response: String,
    pub(super) has_request_stream: bool,
    pub(super) has_response_stream: bool,
}

/// A field of a message.
#[derive(Debug)]
pub(super) struct Field {
    pub(super) number: u32,
    pub(super) name: String,
    /// The name in camel case, which requests may use too.
    camel_case: String,
    pub(super) is_repeated: bool,
    pub(super) kind: Kind,
}

/// The type of a field. The API has no others.
#[derive(Debug)]
pub(super) enum Kind {
    Bool,
    Uint32,
    Int64,
    Uint64,
    Enum(String),
    String,
    Bytes,
    Message(String),
}

impl Schema {
    /// Reads a `FileDescriptorSet`, which is part of the program.
    pub(super) fn of(descriptors: &[u8]) -> Schema {
        let files = FileDescriptorSet::decode(descriptors).expect("the descriptors were generated");
        let mut schema = Schema::default();
        for file in &files.file {
            let package = format!(".{}", file.package());
            file.message_type.iter().for_each(|message| schema.add_message(&package, message));
            file.enum_type.iter().for_each(|values| schema.add_enum(&package, values));
            file.service.iter().for_each(|service| schema.add_service(file.package(), service));
        }
        schema
    }

    fn add_message(&mut self, scope: &str, message: &DescriptorProto) {
        let name = format!("{scope}.{}", message.name());
        message.nested_type.iter().for_each(|nested| self.add_message(&name, nested));
        message.enum_type.iter().for_each(|values| self.add_enum(&name, values));
        self.messages.insert(name, message.field.iter().map(Field::of).collect());
    }

    fn add_enum(&mut self, scope: &str, values: &EnumDescriptorProto) {
        let named = values.value.iter().map(|value| (value.name().to_owned(), value.number()));
        self.enums.insert(format!("{scope}.{}", values.name()), named.collect());
    }

    fn add_service(&mut self, package: &str, service: &ServiceDescriptorProto) {
        for method in &service.method {
            let messages = MethodMessages {
                request: method.input_type().to_owned(),
                response: method.output_type().to_owned(),
                has_request_stream: method.client_streaming(),
                has_response_stream: method.server_streaming(),
            };
            self.methods.insert(format!("/{package}.{}/{}", service.name(), method.name()), messages);
        }
    }

    /// The method with this path of its gRPC calls, and the path.
    pub(super) fn method(&self, path: &str) -> Option<(&str, &MethodMessages)> {
        self.methods.get_key_value(path).map(|(path, messages)| (path.as_str(), messages))
    }

    pub(super) fn field(&self, message: &str, number: u32) -> Option<&Field> {
        self.messages.get(message)?.iter().find(|field| field.number == number)
    }

    /// The field with this name, in either spelling.
    pub(super) fn field_named(&self, message: &str, name: &str) -> Option<&Field> {
        self.messages.get(message)?.iter().find(|field| field.name == name || field.camel_case == name)
    }

    /// The name of a value of an enum.
    pub(super) fn value_name(&self, of: &str, number: i32) -> Option<&str> {
        let (name, _) = self.enums.get(of)?.iter().find(|(_, known)| *known == number)?;
        Some(name)
    }

    /// The number of a value of an enum.
    pub(super) fn value_number(&self, of: &str, name: &str) -> Option<i32> {
        let (_, number) = self.enums.get(of)?.iter().find(|(known, _)| known == name)?;
        Some(*number)
    }
}

impl Field {
    fn of(field: &FieldDescriptorProto) -> Field {
        Field {
            number: field.number().unsigned_abs(),
            name: field.name().to_owned(),
            camel_case: field.json_name().to_owned(),
            is_repeated: field.label() == Label::Repeated,
            kind: Kind::of(field),
        }
    }
}

impl Kind {
    fn of(field: &FieldDescriptorProto) -> Kind {
        match field.r#type() {
            Type::Bool => Kind::Bool,
            Type::Uint32 => Kind::Uint32,
            Type::Int64 => Kind::Int64,
            Type::Uint64 => Kind::Uint64,
            Type::Enum => Kind::Enum(field.type_name().to_owned()),
            Type::String => Kind::String,
            Type::Bytes => Kind::Bytes,
            Type::Message => Kind::Message(field.type_name().to_owned()),
            other => panic!("field {} has type {other:?}, for which there is no JSON yet", field.name()),
        }
    }

    /// What a request must contain, for errors.
    pub(super) fn expected(&self) -> &'static str {
        match self {
            Kind::Bool => "true or false",
            Kind::Uint32 | Kind::Int64 | Kind::Uint64 => "a whole number",
            Kind::Enum(_) => "the name or number of a known value",
            Kind::String => "a string",
            Kind::Bytes => "a string in base64",
            Kind::Message(_) => "an object",
        }
    }
}
