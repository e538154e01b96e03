//! The values of `--only`.

use clap::ValueEnum;
use clap::builder::{PossibleValue, PossibleValuesParser, TypedValueParser};

use super::lifecycle;
use super::row::Row;

#[derive(Debug, Clone, Copy)]
pub enum Selection {
    Row(Row),
    Lifecycle(lifecycle::Row),
    AllOfLifecycle,
}

impl Selection {
    pub fn parser() -> impl TypedValueParser<Value = Selection> {
        let mut values = Vec::from_iter(Row::value_variants().iter().filter_map(Row::to_possible_value));
        values.push(
            PossibleValue::new("lifecycle")
                .help("All of the following rows, which are not measured by default"),
        );
        values.extend(lifecycle::Row::value_variants().iter().filter_map(lifecycle::Row::to_possible_value));

        PossibleValuesParser::new(values).map(|name| {
            if let Ok(row) = Row::from_str(&name, false) {
                return Selection::Row(row);
            }
            lifecycle::Row::from_str(&name, false).map_or(Selection::AllOfLifecycle, Selection::Lifecycle)
        })
    }
}

/// Returns the selected rows of both kinds, or the default rows if there is no selection.
pub fn rows(selections: &[Selection]) -> (Vec<Row>, Vec<lifecycle::Row>) {
    if selections.is_empty() {
        return (Row::value_variants().to_vec(), Vec::new());
    }

    let mut rows = Vec::new();
    let mut lifecycle_rows = Vec::new();
    for selection in selections {
        match *selection {
            Selection::Row(row) => rows.push(row),
            Selection::Lifecycle(row) => lifecycle_rows.push(row),
            Selection::AllOfLifecycle => lifecycle_rows.extend(lifecycle::Row::value_variants()),
        }
    }
    (rows, lifecycle_rows)
}
