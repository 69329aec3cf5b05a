//! The `classes` argument of Python's `Limiter`.

use std::collections::BTreeMap;

use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use pyo3::types::PyDict;
use quotum::pod::terms;
use serde_json::Value;

/// Two maps by class name: each class's weight, and the percentage of the limit that it is guaranteed, if any.
type Classes = (BTreeMap<String, u32>, BTreeMap<String, f64>);

/// Parses the `classes` argument. Each value is a weight, or a dict such as `{"weight": 9, "guaranteed": "50%"}`.
pub(crate) fn read(written: BTreeMap<String, Bound<'_, PyAny>>) -> PyResult<Classes> {
    let (mut weights, mut guarantees) = Classes::default();
    for (name, written) in written {
        if !written.is_instance_of::<PyDict>() {
            weights.insert(name, written.extract()?);
            continue;
        }

        let mut fields = serde_json::Map::new();
        for (field, value) in written.extract::<BTreeMap<String, Bound<'_, PyAny>>>()? {
            fields.insert(field, if value.is_none() { Value::Null } else { value.str()?.to_string().into() });
        }

        let path = format!("classes.{name}");
        let class = terms::class(&fields.into())
            .map_err(|problem| PyValueError::new_err(format!("{}: {}", problem.field_in(&path), problem.message)))?;
        let weight = u32::try_from(class.weight).map_err(|_| {
            PyValueError::new_err(format!("{path}.weight: {} is out of range. Use 0 to {}", class.weight, u32::MAX))
        })?;

        if let Some(percent) = class.guaranteed {
            guarantees.insert(name.clone(), percent);
        }
        weights.insert(name, weight);
    }
    Ok((weights, guarantees))
}
