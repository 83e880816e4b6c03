//! Flattens a compile-time schema into a [`Shape`].

use super::{Field, FieldKind, Group, Layout, MAP_ENTRY, Shape};
use postcard_schema::schema::{Data, DataModelType};

impl Shape {
    pub(in crate::typed) fn of_schema(schema: &'static DataModelType) -> Shape {
        let mut builder = ShapeBuilder { shape: Shape::default(), containers: Vec::new() };
        let mut root = Layout::default();
        builder.add_type(&mut root, schema);

        let mut shape = builder.shape;
        shape.groups[0].layouts.push(root);
        shape.schemas.push(shape.schema_id());
        shape
    }
}

struct ShapeBuilder {
    shape: Shape,
    /// The content group of each container type so far, which all its uses share.
    containers: Vec<(&'static DataModelType, usize)>,
}

impl ShapeBuilder {
    fn add_type(&mut self, layout: &mut Layout, schema: &'static DataModelType) {
        let kind = match schema {
            DataModelType::Unit => return,
            DataModelType::Struct { data, .. } => return self.add_data(layout, data),
            DataModelType::Tuple(elements) => {
                for element in elements.iter() {
                    self.add_type(layout, element);
                }
                return;
            }
            DataModelType::Bool => FieldKind::Bool,
            DataModelType::U8 => FieldKind::Unsigned(8),
            DataModelType::U16 => FieldKind::Unsigned(16),
            DataModelType::U32 => FieldKind::Unsigned(32),
            DataModelType::U64 => FieldKind::Unsigned(64),
            DataModelType::U128 => FieldKind::Unsigned(128),
            DataModelType::I8 => FieldKind::Signed(8),
            DataModelType::I16 => FieldKind::Signed(16),
            DataModelType::I32 => FieldKind::Signed(32),
            DataModelType::I64 => FieldKind::Signed(64),
            DataModelType::I128 => FieldKind::Signed(128),
            DataModelType::F32 => FieldKind::Float(32),
            DataModelType::F64 => FieldKind::Float(64),
            DataModelType::Char => FieldKind::Char,
            DataModelType::String { .. } => FieldKind::String,
            DataModelType::ByteArray { .. } | DataModelType::Seq { .. } | DataModelType::Map { .. } => FieldKind::List,
            DataModelType::Option(_) => FieldKind::Option,
            DataModelType::Enum { .. } => FieldKind::Enum,
        };
        let content = if kind.has_content() { self.content_of(schema) } else { 0 };
        layout.fields.push(Field { kind, content });
    }

    fn add_data(&mut self, layout: &mut Layout, data: &Data) {
        match *data {
            Data::Unit => {}
            Data::Newtype(inner) => self.add_type(layout, inner),
            Data::Tuple(elements) => {
                for element in elements {
                    self.add_type(layout, element);
                }
            }
            Data::Struct(fields) => {
                for field in fields {
                    layout.names.push((field.name.into(), layout.fields.len()));
                    self.add_type(layout, field.ty);
                }
            }
        }
    }

    fn content_of(&mut self, container: &'static DataModelType) -> usize {
        if let Some((_, group)) = self.containers.iter().find(|(known, _)| *known == container) {
            return *group;
        }

        let mut group = Group::default();
        if let DataModelType::Enum { variants, .. } = container {
            for (number, variant) in (0..).zip(*variants) {
                let mut layout =
                    Layout { variant: number, variant_names: vec![variant.name.into()], ..Layout::default() };
                self.add_data(&mut layout, &variant.data);
                group.layouts.push(layout);
                group.variants.push(variant.name.into());
            }
        } else {
            group.layouts.push(self.element_of(container));
        }

        let at = self.shape.groups.len();
        self.shape.groups.push(group);
        self.containers.push((container, at));
        at
    }

    fn element_of(&mut self, container: &'static DataModelType) -> Layout {
        let mut layout = Layout::default();
        match *container {
            DataModelType::Option(element) | DataModelType::Seq { element, .. } => self.add_type(&mut layout, element),
            DataModelType::Map { key, val, .. } => {
                layout.names.push((MAP_ENTRY.into(), 0));
                self.add_type(&mut layout, key);
                self.add_type(&mut layout, val);
            }
            _ => self.add_type(&mut layout, &DataModelType::U8),
        }
        layout
    }
}
