//! Python values as JSON. The hooks run on LiteLLM's event loop, where `json.dumps` takes twice as long for a prompt.

use pyo3::exceptions::PyValueError;
use pyo3::intern;
use pyo3::prelude::*;
use pyo3::types::{PyBool, PyBytes, PyDict, PyFloat, PyInt, PyList, PyString, PyTuple};

/// The deepest nesting of containers. It ends a value that contains itself before the stack overflows.
const MAX_DEPTH: usize = 512;

/// Returns a value as JSON. An object of another type than JSON's is written as its `str`, and is never iterated.
pub(super) fn serialize(value: &Bound<'_, PyAny>) -> PyResult<Vec<u8>> {
    let mut json = Vec::new();
    write(value, Objects::AsText, 0, &mut json)?;
    Ok(json)
}

/// Like [`serialize`], but writes an object as its fields, as LiteLLM's responses and usage objects need it.
pub(super) fn serialize_objects(value: &Bound<'_, PyAny>) -> PyResult<Vec<u8>> {
    let mut json = Vec::new();
    write(value, Objects::AsFields, 0, &mut json)?;
    Ok(json)
}

/// The form of objects that have no JSON type.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Objects {
    AsText,
    AsFields,
}

/// Returns the fields of a dictionary or an object. Pydantic keeps those that a model does not declare apart.
pub(super) fn fields<'py>(value: &Bound<'py, PyAny>) -> PyResult<Option<Bound<'py, PyDict>>> {
    if let Ok(fields) = value.cast::<PyDict>() {
        return Ok(Some(fields.clone()));
    }
    let dictionary = |name| value.getattr(name).ok().and_then(|fields| fields.cast_into::<PyDict>().ok());
    let Some(declared) = dictionary(intern!(value.py(), "__dict__")) else { return Ok(None) };
    let Some(extra) = dictionary(intern!(value.py(), "__pydantic_extra__")) else { return Ok(Some(declared)) };

    let all = declared.copy()?;
    all.update(extra.as_mapping())?;
    Ok(Some(all))
}

/// Separators have a space, as in `json.dumps`, because tools and unknown formats are measured by their bytes.
fn write(value: &Bound<'_, PyAny>, objects: Objects, depth: usize, json: &mut Vec<u8>) -> PyResult<()> {
    if depth > MAX_DEPTH {
        return Err(PyValueError::new_err("the request is too deeply nested"));
    }

    if let Ok(fields) = value.cast::<PyDict>() {
        json.push(b'{');
        // PyO3 panics if a dictionary changes during its iteration, and `str` can run any code.
        for (index, (name, field)) in fields.copy()?.iter().enumerate() {
            json.extend_from_slice(if index > 0 { b", " } else { b"" });
            write_text(&name, json)?;
            json.extend_from_slice(b": ");
            write(&field, objects, depth + 1, json)?;
        }
        json.push(b'}');
    } else if value.is_instance_of::<PyList>() || value.is_instance_of::<PyTuple>() {
        json.push(b'[');
        for (index, item) in value.try_iter()?.enumerate() {
            json.extend_from_slice(if index > 0 { b", " } else { b"" });
            write(&item?, objects, depth + 1, json)?;
        }
        json.push(b']');
    } else if value.is_none() || value.is_instance_of::<PyBool>() {
        write_scalar(value.extract::<Option<bool>>()?, json)?;
    } else if value.is_instance_of::<PyInt>()
        && let Ok(number) = value.extract::<i64>()
    {
        write_scalar(number, json)?;
    } else if value.is_instance_of::<PyInt>() || value.is_instance_of::<PyFloat>() {
        write_scalar(value.extract::<f64>().unwrap_or(f64::MAX), json)?;
    } else if objects == Objects::AsFields
        && !value.is_instance_of::<PyString>()
        && let Some(fields) = fields(value)?
    {
        write(&fields, objects, depth + 1, json)?;
    } else {
        write_text(value, json)?;
    }
    Ok(())
}

fn write_text(value: &Bound<'_, PyAny>, json: &mut Vec<u8>) -> PyResult<()> {
    let text = value.cast::<PyString>().cloned().or_else(|_| value.str())?;
    if let Ok(text) = text.to_str() {
        return write_scalar(text, json);
    }

    // Half of a surrogate pair, which only JSON can carry, counts as the character that replaces it.
    let replaced = text.call_method1("encode", ("utf-8", "replace"))?;
    write_scalar(String::from_utf8_lossy(replaced.cast::<PyBytes>()?.as_bytes()), json)
}

fn write_scalar(value: impl serde::Serialize, json: &mut Vec<u8>) -> PyResult<()> {
    serde_json::to_writer(json, &value).map_err(|error| PyValueError::new_err(error.to_string()))
}
