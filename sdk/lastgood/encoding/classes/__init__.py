"""Describes the classes that a program declares for its states: dataclasses, Structs and pydantic models."""
