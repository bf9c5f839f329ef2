"""Turns the cheap operations between the matmuls of a published family into regions, to compile or recompute them.

The regions call the model's own code, so no family needs more than the usual module names. Linear layers stay outside,
because LoRA, ZeRO-3 and tensor parallelism have replaced or hooked them. FragmentMoe calls its regions itself.

A batch is folded into one row where that is possible, so that one graph serves every batch size.

Shape suffixes: B rows, S tokens per row, T all tokens (B * S), H query heads, G key/value heads, D width or head size.
"""

from __future__ import annotations

import dis
import inspect
import types
from collections.abc import Callable
from contextlib import ExitStack
from functools import cache, partial
from typing import Any, TypeGuard

import torch
import torch.fx
from torch import Tensor, nn
from torch.nn.utils.parametrize import is_parametrized

from moe_fragment.compilation.region import is_compiling_regions, module_view, region
from moe_fragment.experts.shared_overlap import INNER_FORWARD
from moe_fragment.models.moe_layers import is_experts_module

RECOMPUTES = "recomputes_cheap_operations"
"""The attribute that makes a module's region save only its inputs for the backward pass."""
_ROTATION = "apply_rotary_pos_emb"
_GATED_MLP = ["gate_proj", "act_fn", "up_proj", "mul", "down_proj"]


def use_regions(module: nn.Module) -> None:
    """Make the norms, gated MLPs and routers in `module` run as regions."""
    for parent in module.modules():
        has_experts = hasattr(parent, "experts") and any(map(is_experts_module, parent.modules()))
        for name, child in parent.named_children():
            family: Any = type(child)
            if has_experts and name in ("gate", "router") and _is_published_leaf(child):
                _replace_forward(child, _router_forward)
            elif family.__name__.endswith("RMSNorm") and _is_rowwise(child):
                _replace_forward(child, _norm_forward)
            elif hasattr(child, "act_fn") and _is_gated_mlp(family):
                _replace_forward(child, _mlp_forward)


def recompute_regions(layer: nn.Module) -> None:
    """Make the norms, the MLP activations and a FragmentMoe router in `layer` save only their inputs for backward."""
    use_regions(layer)
    for module in layer.modules():
        vars(module)[RECOMPUTES] = True


def use_rotary_regions(model: nn.Module, cleanup: ExitStack) -> None:
    """Make the rotary embedding of `model`'s family run as a region, until `cleanup` is closed.

    transformers has no module for it, so this replaces the function in the family's source file.
    """
    for family in {type(module) for module in model.modules() if "Attention" in type(module).__name__}:
        namespace = getattr(inspect.unwrap(family.forward), "__globals__", {})
        function = original = namespace.get(_ROTATION)
        if isinstance(original, nn.Module) and "forward" not in vars(
            original
        ):  # The `kernels` package wraps it.
            function = inspect.getclosurevars(type(original).forward).nonlocals.get("func")
        if _is_plain_rotation(function):
            namespace[_ROTATION] = partial(rotate, function)
            cleanup.callback(namespace.__setitem__, _ROTATION, original)


def _replace_forward(module: nn.Module, forward: Callable[..., Any]) -> None:
    """Give `module` another `forward`, unless something else, such as a fused kernel, has done so already."""
    attributes = vars(module)
    if isinstance(attributes.get(INNER_FORWARD), types.MethodType):
        if attributes[INNER_FORWARD].__func__ is type(module).forward:
            attributes[INNER_FORWARD] = partial(forward, module)
    elif "forward" not in attributes:
        attributes["forward"] = partial(forward, module)


def _is_published_leaf(module: nn.Module) -> bool:
    family: Any = type(module)
    return family.__module__.startswith("transformers.models.") and not module._modules and _is_pure(family)


def _is_rowwise(norm: nn.Module) -> bool:
    """Return whether a norm is known to treat each vector along the last dimension alike."""
    return _is_published_leaf(norm) and all(parameter.dim() == 1 for parameter in norm.parameters())


@cache
def _is_pure(family: type[nn.Module]) -> bool:
    """Return whether a class's `forward` sets no attribute, which a module view would lose, and adds no noise."""
    code = inspect.unwrap(family.forward).__code__
    sets_attribute = any(instruction.opname == "STORE_ATTR" for instruction in dis.get_instructions(code))
    return not sets_attribute and not any("jitter" in name or "rand" in name for name in code.co_names)


@cache
def _is_gated_mlp(family: type[nn.Module]) -> bool:
    """Return whether a class's `forward` is exactly `down_proj(act_fn(gate_proj(x)) * up_proj(x))`."""
    graph = torch.fx.Graph()
    tracer = torch.fx.proxy.GraphAppendingTracer(graph)

    def child(name: str, x: torch.fx.Proxy) -> torch.fx.Proxy:
        return tracer.create_proxy("call_module", name, (x,), {})

    stand_in: Any = types.SimpleNamespace(**{name: partial(child, name) for name in _GATED_MLP})
    try:
        graph.output(family.forward(stand_in, torch.fx.Proxy(graph.placeholder("x"), tracer)).node)
    except Exception:  # Any other attribute or control flow makes it a different MLP.
        return False
    calls = [(node.name, [str(arg) for arg in node.args]) for node in graph.nodes][1:]
    inputs = [["x"], ["gate_proj"], ["x"], ["act_fn", "up_proj"], ["mul"], ["down_proj"]]
    return calls == list(zip([*_GATED_MLP, "output"], inputs, strict=True))


def _is_plain_rotation(function: Any) -> TypeGuard[Callable[..., Any]]:
    if not isinstance(function, types.FunctionType) or not function.__module__.startswith(
        "transformers.models."
    ):
        return False
    parameters = inspect.signature(function).parameters
    has_heads_first = "unsqueeze_dim" in parameters and parameters["unsqueeze_dim"].default == 1
    return has_heads_first and list(parameters)[:4] == ["q", "k", "cos", "sin"]


def _takes_region(module: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> bool:
    """Return whether a module's call is an ordinary one in training. Evaluation runs eagerly, like the export."""
    is_training = module.training and torch.is_grad_enabled()
    return is_training and len(args) == 1 and not kwargs and not is_parametrized(module)


@region("RMSNorm", x_1TD=[1])
def _norm(view: nn.Module, x_1TD: Tensor) -> Any:
    return view.forward(x_1TD)


def _norm_forward(norm: nn.Module, *args: Any, **kwargs: Any) -> Any:
    if not _takes_region(norm, args, kwargs):
        return type(norm).forward(norm, *args, **kwargs)
    (x,) = args
    is_transposed = x.dim() == 4 and x.transpose(1, 2).is_contiguous() and not x.is_contiguous()
    if is_transposed:
        x = x.transpose(1, 2)
    x_1TD = x.reshape(1, x.shape[:-1].numel(), x.shape[-1])
    out = _norm(module_view(norm), x_1TD, recompute=vars(norm).get(RECOMPUTES, False))
    out = out.view(*x.shape[:-1], out.shape[-1])  # HY-V4 has a norm that returns only the scale.
    return out.transpose(1, 2) if is_transposed else out


@region("router", hidden_TD=[0])
def _route(view: nn.Module, hidden_TD: Tensor) -> Any:
    return view.forward(hidden_TD)


@region("router", hidden_BSD=[0, 1])
def _route_rows(view: nn.Module, hidden_BSD: Tensor) -> Any:
    return view.forward(hidden_BSD)


def _router_forward(router: nn.Module, *args: Any, **kwargs: Any) -> Any:
    if not (is_compiling_regions() and _takes_region(router, args, kwargs)):
        return type(router).forward(router, *args, **kwargs)
    (hidden,) = args
    view = module_view(router)
    # ZeRO-3 replaces `F.linear` with a function that may gather its own parameters, but not views of them.
    for name, parameter in view._parameters.items():
        if parameter is not None:
            view._parameters[name] = parameter.view_as(parameter)
    return (_route if hidden.dim() == 2 else _route_rows)(view, hidden)


@region("MLP activation", gate_TI=[0], up_TI=[0])
def _gate(activation: nn.Module, gate_TI: Tensor, up_TI: Tensor) -> Tensor:
    inner_TI: Tensor = activation.forward(gate_TI) * up_TI
    return inner_TI


def gated_mlp(mlp: Any, x: Tensor) -> Tensor:
    """Return `down_proj(act_fn(gate_proj(x)) * up_proj(x))`."""
    gate = mlp.gate_proj(x)
    activation = mlp.act_fn
    if not _takes_region(mlp, (gate,), {}) or activation._parameters or activation._modules:
        inner = activation(gate) * mlp.up_proj(x)
    else:
        matrices = (tensor.flatten(0, -2) for tensor in (gate, mlp.up_proj(x)))
        inner = _gate(module_view(activation), *matrices, recompute=getattr(mlp, RECOMPUTES, False))
        inner = inner.view(gate.shape)
    out: Tensor = mlp.down_proj(inner)
    return out


def _mlp_forward(mlp: nn.Module, *args: Any, **kwargs: Any) -> Any:
    if not _takes_region(mlp, args, kwargs):
        return type(mlp).forward(mlp, *args, **kwargs)
    return gated_mlp(mlp, args[0])


@region("rotary embedding", query_THD=[0], key_TGD=[0], cos_TD=[0], sin_TD=[0])
def _rotation(
    function: Callable[..., Any], query_THD: Tensor, key_TGD: Tensor, cos_TD: Tensor, sin_TD: Tensor
) -> tuple[Tensor, Tensor]:
    heads = (tensor.unsqueeze(0).transpose(1, 2) for tensor in (query_THD, key_TGD))
    query_1HTD, key_1GTD = function(*heads, cos_TD.unsqueeze(0), sin_TD.unsqueeze(0))
    return query_1HTD[0].transpose(0, 1).contiguous(), key_1GTD[0].transpose(0, 1).contiguous()


def rotate(function: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    """Call a function like transformers' `apply_rotary_pos_emb`, as a region if its arguments are the usual ones."""
    if (
        kwargs
        or not (is_compiling_regions() and torch.is_grad_enabled())
        or [arg.dim() for arg in args[:4]] + [len(args)] != [4, 4, 3, 3, 4]
    ):
        return function(*args, **kwargs)
    query_BHSD, key_BGSD, cos, sin = args
    rows, _, length, _ = query_BHSD.shape
    heads = (tensor.transpose(1, 2).flatten(0, 1) for tensor in (query_BHSD, key_BGSD))
    angles = (tensor.expand(rows, length, -1).flatten(0, 1).contiguous() for tensor in (cos, sin))
    rotated = _rotation(function, *heads, *angles)
    return tuple(tensor.unflatten(0, (rows, length)).transpose(1, 2) for tensor in rotated)
