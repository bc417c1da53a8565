"""Rules for elementwise operations, reductions, contractions and neural network kernels."""

from __future__ import annotations

from collections.abc import Hashable, Sequence

from tfdist_ext._src.step.analysis import values
from tfdist_ext._src.step.analysis.node import Algebra, Node, Rules, linear, nonlinear, stacked
from tfdist_ext._src.step.analysis.values import Coupled, Rows, Shared, Value

RULES = Rules()


def _broadcast(node: Node, algebra: Algebra) -> Value:
    varying = [value for value in node.inputs if isinstance(value, Rows)]
    if not varying:
        return algebra(node.inputs)
    ranks = [tensor.shape.rank for tensor in node.op.inputs]
    if ranks.count(0) == len(ranks) - 1:  # Scalars broadcast with a tensor of any rank, even an unknown one.
        axes = range(varying[0].axis + 1)
        return node.propagate({i: () if rank == 0 else axes for i, rank in enumerate(ranks)}, axes, algebra)
    labels = {index: range(-node.rank(index), 0) for index in range(len(ranks))}
    return node.propagate(labels, max(labels.values(), key=len), algebra)


@RULES.register(
    """Acos Acosh Angle ApproximateEqual AsString Asin Asinh Atan Atan2 Atanh BesselI0 BesselI0e BesselI1 BesselI1e
    Betainc BitwiseAnd BitwiseOr BitwiseXor Bucketize Ceil ClipByValue Complex ComplexAbs Conj Cos Cosh Digamma Elu
    Equal Erf Erfc Erfinv Exp Expm1 FakeQuantWithMinMaxArgs FakeQuantWithMinMaxVars Floor FloorDiv FloorMod Greater
    GreaterEqual Igamma Igammac Imag Invert IsFinite IsInf IsNan LeakyRelu LeftShift Less LessEqual Lgamma Log Log1p
    LogicalAnd LogicalNot LogicalOr Maximum Minimum Mod Ndtri NextAfter NotEqual Polygamma PopulationCount Pow Real
    RegexFullMatch RegexReplace Relu6 RightShift Rint Round Rsqrt Selu Sigmoid Sin Sinh Softplus Softsign Sqrt
    SquaredDifference StaticRegexFullMatch StaticRegexReplace StringJoin StringLength StringLower StringStrip
    StringToHashBucket StringToHashBucketFast StringToHashBucketStrong StringToNumber StringUpper Substr Tan Tanh
    TruncateDiv TruncateMod Xlog1py Xlogy Zeta"""
)
def _elementwise(node: Node) -> Value:
    return _broadcast(node, nonlinear)


_POWERS = {"Abs": 1, "Relu": 1, "Square": 2, "Reciprocal": -1, "Inv": -1, "Sign": 0}


@RULES.register(" ".join(_POWERS))
def _homogeneous(node: Node) -> Value:
    return _broadcast(node, lambda operands: _power(operands[0], _POWERS[node.op.type]))


def _power(value: Value, exponent: int) -> Value:
    if not isinstance(value, Shared):
        raise Coupled
    return Shared(value.degree * exponent)


@RULES.register("Cast")
def _cast(node: Node) -> Value:
    source, target = node.op.inputs[0].dtype, node.op.outputs[0].dtype
    if target.is_floating or target.is_complex or (source.is_integer and target.is_integer):
        return node.inputs[0]
    return _broadcast(node, nonlinear)


@RULES.register("Add AddV2 AddN")
def _add(node: Node) -> Value:
    return _broadcast(node, values.added)


@RULES.register("Sub")
def _subtract(node: Node) -> Value:
    return _broadcast(node, lambda operands: values.added([operands[0], values.scaled(operands[1])]))


@RULES.register("Neg")
def _negate(node: Node) -> Value:
    return values.scaled(node.inputs[0])


@RULES.register("Mul MulNoNan")
def _multiply(node: Node) -> Value:
    return _broadcast(node, values.multiplied)


@RULES.register("RealDiv DivNoNan Xdivy")
def _divide(node: Node) -> Value:
    return _broadcast(node, lambda operands: values.multiplied([operands[0], _power(operands[1], -1)]))


@RULES.register("Select SelectV2")
def _select(node: Node) -> Value:
    def algebra(operands: Sequence[Value]) -> Value:
        nonlinear(operands[:1])
        return stacked(operands[1:])

    if node.op.type == "SelectV2":
        return _broadcast(node, algebra)
    return node.propagate({index: node.axes(index) for index in range(3)}, node.axes(1), algebra)


@RULES.register("BiasAdd")
def _add_bias(node: Node) -> Value:
    channels = 1 if node.op.get_attr("data_format") == b"NCHW" else node.rank() - 1
    return node.propagate({0: node.axes(), 1: [channels]}, node.axes(), values.added)


@RULES.register("Sum Mean Max Min Prod All Any EuclideanNorm ReduceJoin ArgMax ArgMin")
def _reduce(node: Node) -> Value:
    operand, kind = node.inputs[0], node.op.type
    is_linear = kind == "Sum" or (kind == "Mean" and not node.op.outputs[0].dtype.is_integer)
    algebra = linear if is_linear else nonlinear
    if not isinstance(operand, Rows):
        return algebra(node.inputs)
    axes = node.axes(mixing=node.integers(1))
    if is_linear and axes[operand.axis] is None:
        if kind == "Mean" and operand.layout.selection is not None:
            raise Coupled
        return values.total(operand.degree + (kind == "Sum"))
    keeps_axes = not kind.startswith("Arg") and node.op.get_attr("keep_dims")
    return node.propagate({0: axes}, [axis for axis in axes if keeps_axes or axis is not None], algebra)


@RULES.register("Cumsum Cumprod CumulativeLogsumexp ReverseV2 Roll")
def _along_axes(node: Node) -> Value:
    axes = node.axes(mixing=node.integers(-1))
    return node.propagate({0: axes}, axes, linear if node.op.type in ("Cumsum", "ReverseV2") else nonlinear)


@RULES.register("MatMul BatchMatMul BatchMatMulV2 BatchMatMulV3")
def _matmul(node: Node) -> Value:
    flags = ("transpose_a", "transpose_b") if node.op.type == "MatMul" else ("adj_x", "adj_y")
    labels: dict[int, list[Hashable]] = {
        index: [
            *range(2 - node.rank(index), 0),
            *(matrix[::-1] if node.op.get_attr(flags[index]) else matrix),
        ]
        for index, matrix in enumerate(("ik", "kj"))
    }
    return node.propagate(labels, [*max(labels.values(), key=len)[:-2], "i", "j"], values.multiplied)


@RULES.register("Einsum")
def _einsum(node: Node) -> Value:
    def expanded(subscripts: str, num_broadcast: int) -> list[Hashable]:
        before, dots, after = subscripts.partition("...")
        return [*before, *(range(-num_broadcast, 0) if dots else ()), *after]

    left, output = node.op.get_attr("equation").decode().split("->")
    inputs = left.split(",")
    extra = [node.rank(index) - len(text.replace("...", "")) for index, text in enumerate(inputs)]
    labels = {index: expanded(text, extra[index]) for index, text in enumerate(inputs)}
    return node.propagate(labels, expanded(output, max(extra)), values.multiplied)


@RULES.register("L2Loss")
def _sum_of_squares(node: Node) -> Value:
    return node.propagate({0: node.axes()}, [])


@RULES.register("Softmax LogSoftmax TopKV2 NthElement FFT IFFT RFFT IRFFT MatrixDiagV3 Bitcast")
def _on_vectors(node: Node) -> Value:
    axes = node.axes(mixing=[-1])
    return node.propagate({0: axes}, axes)


@RULES.register(
    """MatrixBandPart MatrixDiagPartV3 MatrixInverse MatrixDeterminant LogMatrixDeterminant Cholesky Qr Svd
    SelfAdjointEigV2 FFT2D IFFT2D RFFT2D IRFFT2D"""
)
def _on_matrices(node: Node) -> Value:
    axes = node.axes(mixing=[-2, -1])
    return node.propagate({0: axes}, axes)


@RULES.register("MatrixSolve MatrixTriangularSolve")
def _solve(node: Node) -> Value:
    labels = {index: [*range(2 - node.rank(index), 0), None, None] for index in (0, 1)}
    return node.propagate(labels, max(labels.values(), key=len))


@RULES.register("Cross")
def _cross(node: Node) -> Value:
    axes = node.axes(mixing=[-1])
    return node.propagate({0: axes, 1: axes}, axes)


@RULES.register("MatrixSetDiagV3")
def _set_diagonal(node: Node) -> Value:
    axes = node.axes(mixing=[-2, -1])
    return node.propagate({0: axes, 1: axes[: node.rank(1)]}, axes)


def _by_leading_axis(node: Node, *operands: int) -> Value:
    return node.propagate({index: [0, *[None] * (node.rank(index) - 1)] for index in operands}, [0])


@RULES.register(
    """Conv Conv2D Conv3D DepthwiseConv2dNative Dilation2D AvgPool AvgPool3D MaxPool MaxPoolV2 MaxPool3D LRN
    DepthToSpace SpaceToDepth ExtractImagePatches ExtractVolumePatches ResizeArea ResizeBicubic ResizeBilinear
    ResizeNearestNeighbor ScaleAndTranslate RGBToHSV HSVToRGB AdjustHue AdjustSaturation Multinomial
    StatelessMultinomial"""
)
def _batched_kernel(node: Node) -> Value:
    return _by_leading_axis(node, 0)


@RULES.register("AdjustContrastv2 FFT3D IFFT3D")
def _on_volumes(node: Node) -> Value:
    axes = node.axes(mixing=[-3, -2, -1])
    return node.propagate({0: axes}, axes)


@RULES.register(
    """SoftmaxCrossEntropyWithLogits SparseSoftmaxCrossEntropyWithLogits InTopKV2 LowerBound UpperBound
    ImageProjectiveTransformV3"""
)
def _batched_pair(node: Node) -> Value:
    return _by_leading_axis(node, 0, 1)


@RULES.register("Conv2DBackpropInput Conv3DBackpropInputV2")
def _transposed_convolution(node: Node) -> Value:
    batch_size, *others = node.entries(0)
    values.layout_of_length(batch_size)
    return _by_leading_axis(node.with_input(0, nonlinear(others)), 2)


@RULES.register("LookupTableFindV2")
def _look_up(node: Node) -> Value:
    return node.propagate({1: node.axes(1)}, node.axes(1))


@RULES.register("UnsortedSegmentSum")
def _segment_sum(node: Node) -> Value:
    return node.propagate({0: node.axes(), 1: node.axes(1)}, [None, *node.axes()[node.rank(1) :]], linear)


@RULES.register("Bincount DenseBincount")
def _bincount(node: Node) -> Value:
    is_dense = node.op.type == "DenseBincount"
    by_row = is_dense and node.rank() == 2
    if is_dense and not by_row and node.op.get_attr("binary_output"):
        raise Coupled
    axes = node.axes(mixing=[1] if by_row else [])
    return node.propagate({0: axes} if node.shape(2) == [0] else {0: axes, 2: axes}, [0] if by_row else [])
